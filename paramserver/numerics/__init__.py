"""The arithmetic that must be bit-identical everywhere: codecs, sums, norms, optimizers and table rows."""
