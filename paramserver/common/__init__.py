"""Errors, checksums and operating system utilities that every other package may import.

- `errors`: `Refusal`, the error that a server returns for a rejected request.
- `listing`, `names`: short lists in error messages, and the rules for names.
- `checksum`: CRC32C checksums and xxh3 digests.
- `instances`: a thread-safe search for the instances of a class.
- `textfiles`, `file_names`, `scratch_file`: reading text files, and naming and writing temporary files.
- `delimited`: the reader of CSV files.
- `allocator`, `trimming`, `polling`: tuning of malloc and of the asyncio event loop.
"""
