"""`python -m paramserver.wire.kernels` builds the C extension in place."""

from paramserver.wire.kernels.build import main

raise SystemExit(main(force=True))
