"""Lists the public arguments and results that can hold an array, from the record of the API."""

import ast
import re
from pathlib import Path

RECORD = Path(__file__).parents[2] / "docs" / "public_api.txt"
OTHER_MODULES = ("errors.", "jax.", "torch.", "vllm.")
"""The adapters take the arrays of their own framework, and have their own tests."""
WITHOUT_ARRAYS = """
    None bool bytes float int str memoryview os PathLike Path Callable Collection
    Iterable Iterator AsyncIterator Mapping Sequence Future dict list tuple T
    Adagrad Adam AdamW AsyncLock Asynchronous Bsp Change Client Codec Connecting Consistency Counts DType Description
    Ftrl GradientCodec Handover Loaded Lock Mode Model ModelSpec ModelSummary Momentum Network NonFinite OptimizerSpec
    ParameterServerError Position Problem Progress Published Pushed RMSprop Reduction Round Rounds Route RowOptimizer
    RowwiseAdagrad Saved SessionPlace Sgd Spec TableSpec Tables TensorSpec Tls Totals
    Batch Offsets Source StepTimes range
"""
"""The names in annotations that are no array and contain none. Any other name counts as an array."""


def _holds_array(annotation):
    names = re.findall(r"[A-Za-z_]\w*", re.sub(r"Literal\[.*?\]", "", annotation))
    return bool(set(names) - set(WITHOUT_ARRAYS.split()))


def places(record=None):
    """Yield names such as `Model.pull(out)` for an argument, and `Model.pull` for a result or an attribute."""
    for line in (record or RECORD.read_text()).splitlines():
        name, rest = re.fullmatch(r"(?:class |await )?paramserver\.?([\w.]*)(.*)", line).groups()
        if name.startswith(OTHER_MODULES):
            continue
        if rest.startswith("("):
            function = ast.parse(f"def f{rest}: ...").body[0]
            for argument in ast.walk(function.args):
                if isinstance(argument, ast.arg) and _holds_array(ast.unparse(argument.annotation or ast.Name("Any"))):
                    yield f"{name}({argument.arg})"
            if function.returns and _holds_array(ast.unparse(function.returns)):
                yield name
        elif not line.startswith("class ") and _holds_array(rest):
            yield name
