"""`RunCallback` and `ParamServerStrategy` for Lightning. They need `pip install 'paramserver[lightning]'`."""

from paramserver.worker.adapters.versions import require as _require

try:
    _require(__name__, "torch", "lightning")
    from paramserver.worker.adapters.lightning.run_callback import RunCallback as RunCallback
    from paramserver.worker.adapters.lightning.strategy import ParamServerStrategy as ParamServerStrategy
except ModuleNotFoundError as error:
    if error.name not in ("lightning", "torch"):
        raise
    raise ImportError("paramserver.lightning needs Lightning: pip install 'paramserver[lightning]'") from None

__all__ = ["ParamServerStrategy", "RunCallback"]
