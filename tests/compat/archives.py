"""Unpacks the stored releases and data directories."""

import tarfile


def unpack(archive, directory):
    with tarfile.open(archive) as stored:
        # Filters exist from Python 3.11.4, and Debian 12 has 3.11.2.
        stored.extraction_filter = getattr(tarfile, "data_filter", None)
        stored.extractall(directory)
