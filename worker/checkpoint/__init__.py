"""Saves models from a cluster to checkpoint files, and loads them back.

- `contents` defines a checkpoint and validates it. `tables` adds embedding tables, and `fragments` is for DiLoCo.
- `files` reads and writes the files. `safetensors_format` handles the safetensors header.
- `file_arrays` and `file_flat` keep large arrays on disk.
- `save` reads a model from the cluster, with the help of `blocks` and `shared_state`.
- `load` sends a checkpoint to the cluster, and `half_pushes` adapts it to another number of parts.
- `change` plans a change of an existing model, and `change_copy` carries it out.
- `table_import` reads the rows of a table from a file. `table_files` handles Parquet, and CSV with `csv_head`.
"""
