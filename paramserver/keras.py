"""The Keras 3 integration. `DiLoCo` is a callback for `fit`.

It needs `pip install 'paramserver[keras]'` and one of the Keras backends.
"""

try:
    from paramserver.worker.adapters.keras import DiLoCo as DiLoCo
    from paramserver.worker.adapters.keras import set_weights as set_weights
except ModuleNotFoundError as error:
    if error.name != "keras":
        raise
    raise ImportError("paramserver.keras needs Keras 3: pip install 'paramserver[keras]'") from None

__all__ = ["DiLoCo", "set_weights"]
