"""The framework-independent part of DiLoCo, in which workers train locally and exchange weights once per round.

The PyTorch and Keras adapters supply a `LocalModel` (`replica`), and call `DiLoCoRun.stepped` after every local step.
`run` schedules the exchanges. `fragment` and `shared_fragment` perform them. `opening` creates the models on the
servers, and `settings` holds the options.
"""
