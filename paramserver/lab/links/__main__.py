"""Starts the proxy process, as `python -m paramserver.lab.links`."""

from paramserver.lab.links.proxy import main

main()
