#!/usr/bin/env bash
# Tests the oldest and the newest frameworks, in the kinds of environment that users have. Arguments go to pytest.
#   oldest   venv and pip: the oldest PyTorch and the oldest Transformers
#   newest   conda-forge's newest Python, and uv with the newest release of every framework
# ENVIRONMENTS selects some of these. Delete .venv-NAME to update its frameworks. Both need about 15 GB.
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

create_oldest() { python3 -m venv "$1" && $install 'torch==2.9.*' 'transformers==5.19.*' $FRAMEWORKS $TOOLS; }
create_newest() {
    "${CONDA:-micromamba}" create -y -q -p "$1" --override-channels -c conda-forge python pip
    "$1/bin/pip" install -q uv && $install torch $FRAMEWORKS $TOOLS
}
frameworks() { "$python" -m pip list --format=freeze | grep -E '^(torch|transformers|accelerate|lightning)=='; }

for name in ${ENVIRONMENTS:-oldest newest}; do
    directory=$PWD/.venv-$name
    python=$directory/bin/python
    install="$python -m pip install -q --no-compile"
    [ "$name" != newest ] || install="$python -m uv pip install -q --python $python"
    [ -e "$directory/.created" ] || "create_$name" "$directory"
    touch "$directory/.created"
    before=$(frameworks)
    echo "$name:" $before
    $install '.[demo,transformers,lightning]'
    [ "$(frameworks)" = "$before" ] || { echo "installing the extras replaced a framework" >&2; exit 1; }
    PYTHONPATH=$PWD PATH=$directory/bin:$PATH "$python" -m pytest $ALL "$@"
done
