"""The DiLoCo benchmark: loss, traffic, process groups, and what faults cost.

`python -m benchmarks.diloco` runs the parts and writes one JSON file, which `report` and `plots` present. The modules
whose names end in `member` are the training processes, and `text_model` and `torch_model` are what they train.
"""
