"""Reads image data sets, and builds batches that depend only on the seed, the step and the rank.

- `sources` finds and loads a `dataset`, with help from `naming`, `convert` and `checks`.
- `inputs` reads one set of images for a test or a prediction, and `ignored` names the files that were not read.
- `digits`, `idx`, `npz`, `tables` (CSV) and `image_folders` each read one format.
- `batches` selects samples, `augment` alters them with random numbers from `philox`, and `prefetch` works ahead.
- `columns` reads named columns of general CSV files.
"""
