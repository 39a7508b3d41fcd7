"""Updates of vLLM's own Llama and Mixtral classes, which hold weights on a CPU but do not generate there."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers
import vllm.platforms
from transformers.core_model_loading import revert_weight_conversion
from vllm.platforms.cpu import CpuPlatform

vllm.platforms._current_platform = CpuPlatform()  # The GPU build detects no platform. Set it before the imports.

from vllm.config import DeviceConfig, ModelConfig, VllmConfig, set_current_vllm_config  # noqa: E402
from vllm.distributed import (  # noqa: E402
    destroy_distributed_environment,
    destroy_model_parallel,
    init_distributed_environment,
    initialize_model_parallel,
)
from vllm.model_executor.model_loader.utils import initialize_model  # noqa: E402

import paramserver  # noqa: E402
import paramserver.vllm  # noqa: E402
from paramserver.errors import InvalidArgument  # noqa: E402
from paramserver.lab.cluster import Cluster  # noqa: E402
from tests.adapters.llm.vllm_helpers import Worker, cluster  # noqa: E402, F401

pytestmark = pytest.mark.timeout(300)

SHAPE = {"vocab_size": 70, "hidden_size": 64, "intermediate_size": 32, "num_hidden_layers": 2}
HEADS = {"num_attention_heads": 2, "num_key_value_heads": 1}
LAYER = "model.layers.1."
NAMES = itertools.count()
State = dict[str, torch.Tensor]


class Served:
    """A model of Transformers, and the same one in vLLM."""

    def __init__(self, trained: Any, worker: Worker, publisher: paramserver.Publisher) -> None:
        self.trained, self.worker, self._publisher = trained, worker, publisher
        self._versions = itertools.count()

    def step(self) -> State:
        with torch.no_grad():
            for tensor in self.trained.parameters():
                tensor += 1
        return revert_weight_conversion(self.trained, self.trained.state_dict())

    def update(self, state: State) -> None:
        paramserver.vllm.update(self.worker, self._publisher.publish(state, version=next(self._versions)).version)

    def weights(self) -> State:
        return {name: tensor.clone() for name, tensor in self.worker.model.state_dict().items()}

    def assert_current(self) -> None:
        mine, theirs = self.weights(), self.trained.state_dict()
        merged = torch.cat([theirs[f"{LAYER}self_attn.{projection}_proj.weight"] for projection in "qkv"])
        assert torch.equal(mine[f"{LAYER}self_attn.qkv_proj.weight"], merged)
        assert torch.equal(mine["lm_head.weight"][:70], theirs["lm_head.weight"])

    @contextlib.contextmanager
    def unchanged(self) -> Iterator[None]:
        before, places = self.weights(), [parameter.data_ptr() for parameter in self.worker.model.parameters()]
        yield
        torch.testing.assert_close(self.weights(), before, rtol=0, atol=0)
        assert [parameter.data_ptr() for parameter in self.worker.model.parameters()] == places


@pytest.fixture
def serve(cluster: Cluster, tmp_path: Path) -> Iterator[Callable[..., Served]]:  # noqa: F811
    paramserver.vllm.register()
    with contextlib.ExitStack() as stack:

        def start(kind: str = "llama", **options: Any) -> Served:
            shape = transformers.AutoConfig.for_model(kind, **SHAPE, **HEADS, **options)
            trained = transformers.AutoModelForCausalLM.from_config(shape)
            trained.save_pretrained(tmp_path)
            model = ModelConfig(str(tmp_path), skip_tokenizer_init=True, dtype="float32", enforce_eager=True)
            config = VllmConfig(model_config=model, device_config=DeviceConfig("cpu"))
            stack.enter_context(set_current_vllm_config(config))
            init_distributed_environment(1, 0, f"file://{tmp_path}/store", 0, "gloo")
            stack.callback(destroy_distributed_environment)
            initialize_model_parallel(1, 1)
            stack.callback(destroy_model_parallel)
            worker, name = Worker(initialize_model(config), config), f"{kind}{next(NAMES)}"
            for layer in worker.model.modules():  # the kernels for CPUs are not in this package
                if hasattr(layer, "quant_method") and hasattr(layer.quant_method, "process_weights_after_loading"):
                    layer.quant_method.process_weights_after_loading = lambda _: None
            worker.init_weight_transfer_engine({"servers": cluster.endpoints, "name": name})
            stack.callback(worker.engine.shutdown)
            client = stack.enter_context(paramserver.connect(cluster.endpoints, timeout=60))
            served = Served(trained, worker, stack.enter_context(paramserver.Publisher(client, name)))
            served.update(served.step())
            served.assert_current()
            return served

        yield start


def test_incompatible_version_is_rejected_and_changes_nothing(serve: Callable[..., Served]) -> None:
    """A missing, extra or misshapen tensor raises. A valid version with DDP and torch.compile prefixes then loads."""
    served = serve(attention_bias=True)
    for name, tensor, cause in (
        ("self_attn.k_proj.weight", None, r"lacks values for model\.layers\.1\.self_attn\.qkv_proj\.weight"),
        ("self_attn.k_proj.bias", None, r"lacks values for .*qkv_proj\.bias"),
        ("input_layernorm.weight", None, r"lacks values for .*input_layernorm"),
        ("value_head.weight", torch.ones(3), r"cannot load tensor '.*value_head\.weight'"),
        ("mlp.up_proj.weight", torch.ones(16, 64), r"cannot load tensor '.*up_proj\.weight' of shape \(16, 64\)"),
        ("mlp.up_proj.weight", torch.ones(48, 64), r"larger than vLLM's model expects: .*up_proj"),
    ):
        state = {key: value for key, value in (served.step() | {LAYER + name: tensor}).items() if value is not None}
        with served.unchanged(), pytest.raises(InvalidArgument, match=cause):
            served.update(state)
    served.update({f"module._orig_mod.{name}": value for name, value in served.step().items()})
    served.assert_current()


def test_a_tied_head_may_be_left_out(serve: Callable[..., Served]) -> None:
    served = serve(tie_word_embeddings=True)
    served.update({name: tensor for name, tensor in served.step().items() if name != "lm_head.weight"})
    served.assert_current()


def test_a_failure_in_the_middle_of_a_layer_restores_the_weights(
    serve: Callable[..., Served], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Loading runs out of memory within a fused layer. The old weights remain, and the next update succeeds."""
    served = serve(attention_bias=True)
    tensors = served.worker.engine._tensors

    def out_of_memory(weights: paramserver.Weights) -> Iterator[tuple[str, torch.Tensor]]:
        yield from itertools.takewhile(lambda item: item[0] != f"{LAYER}self_attn.v_proj.weight", tensors(weights))
        raise torch.OutOfMemoryError

    with monkeypatch.context() as patch:
        patch.setattr(served.worker.engine, "_tensors", out_of_memory)
        with served.unchanged(), pytest.raises(torch.OutOfMemoryError):
            served.update(served.step())
    served.update(served.step())
    served.assert_current()


def test_experts_need_the_names_of_the_checkpoint(serve: Callable[..., Served]) -> None:
    """Mixtral rejects a version that lacks an expert, or that uses the fused in-memory names of Transformers 5."""
    served = serve("mixtral", num_local_experts=4)
    without_one = {name: tensor for name, tensor in served.step().items() if "experts.2.w3" not in name}
    for state in (served.trained.state_dict(), without_one):
        with served.unchanged(), pytest.raises(InvalidArgument, match="vLLM's weights are unchanged"):
            served.update(state)
