#!/usr/bin/env bash
# Tests the oldest and the newest frameworks, in the kinds of environment that users have. Arguments go to pytest.
#   legacy   venv and pip: the oldest PyTorch that any release has supported, with the features of those releases
#   conda    conda-forge's Python and the oldest PyTorch that has all features, with the newest Transformers
#   newest   conda-forge's newest Python, and uv with the newest release of every framework
# ENVIRONMENTS selects some of these. Delete .venv-NAME to update its frameworks. All three need about 15 GB.
# `make test-frameworks` tests the oldest Transformers.
set -eu
cd "$(dirname "$0")/.."
export OMP_NUM_THREADS=1
TOOLS="pytest pytest-timeout safetensors torchdata"
FRAMEWORKS="transformers accelerate lightning trl peft"
TORCH=tests/adapters/torch/test_torch
ALL="tests/adapters/versions ${TORCH}_internals.py ${TORCH}_optimizer.py ${TORCH}_run_ranks.py ${TORCH}_tutorial.py"
ALL="$ALL ${TORCH}_boundaries.py ${TORCH}_iterations.py ${TORCH}_run.py ${TORCH}_run_resuming.py" # These features inspect bytecode, which differs between Pythons.
for one in transformers lightning_trainer run_transformers run_lightning; do
    ALL="$ALL tests/adapters/frameworks/test_$one.py"
done

create_legacy() { python3 -m venv "$1" && $install 'torch==2.2.*' 'numpy<2' $TOOLS; }
create_conda() {
    "${CONDA:-micromamba}" create -y -q -p "$1" --override-channels -c conda-forge python=3.12 pip pytorch-cpu=2.9
    $install $FRAMEWORKS $TOOLS
}
create_newest() {
    "${CONDA:-micromamba}" create -y -q -p "$1" --override-channels -c conda-forge python pip
    "$1/bin/pip" install -q uv && $install torch $FRAMEWORKS $TOOLS
}
frameworks() { "$python" -m pip list --format=freeze | grep -E '^(torch|transformers|accelerate|lightning)=='; }

for name in ${ENVIRONMENTS:-legacy conda newest}; do
    directory=$PWD/.venv-$name extras=demo,transformers,lightning tests=$ALL
    python=$directory/bin/python
    install="$python -m pip install -q --no-compile"
    [ "$name" != newest ] || install="$python -m uv pip install -q --python $python"
    [ "$name" != legacy ] || extras=torch tests="tests/adapters/versions/test_released_scripts.py ${TORCH}_tutorial.py"
    [ -e "$directory/.created" ] || "create_$name" "$directory"
    touch "$directory/.created"
    before=$(frameworks)
    echo "$name:" $before
    $install ".[$extras]"
    [ "$(frameworks)" = "$before" ] || { echo "installing the extras replaced a framework" >&2; exit 1; }
    PYTHONPATH=$PWD PATH=$directory/bin:$PATH "$python" -m pytest $tests "$@"
done
