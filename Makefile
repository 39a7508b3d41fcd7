# Every target sets up what it needs first; a machine with Python 3.11 or later, make and a C compiler is enough.
SHELL := /bin/bash
PYTHON ?= python3
BIN := .venv/bin
# Each environment has a stamp, so that a call with nothing to do is instant.
STAMP := .venv/.installed
PROTOC_STAMP := .venv-protoc/.installed
PEERS_STAMP := .venv-peers/.installed
TORCHFT_STAMP := .venv-torchft/.installed
JAX_STAMP := .venv-jax/.installed
NVRTC_STAMP := .venv-nvrtc/.installed
GPU_STAMP := .venv-gpu/.installed
TORCH_STAMP := .venv-torch/.installed
LLM_STAMP := .venv-llm/.installed
FLOWER_STAMP := .venv-flower/.installed
DOCS_STAMP := .venv-docs/.installed
ARGS ?=
# Tests, demo and benchmarks start hundreds of processes of the same sources: where the environment forbids bytecode,
# each would compile two hundred files again, which is two fifths of what a server's start costs.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help

.PHONY: help
help: ## What there is to make
	@grep -hE '^[a-z][a-z-]*:.*##' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 20

.PHONY: install
install: $(STAMP) ## Set up .venv with all that demo, tests and benchmarks need

# All environments share one binary in the source tree. A failed build prints a warning, and NumPy is used instead.
.PHONY: kernels
kernels: ## Build the C extension in place if its sources have changed
	@$(PYTHON) paramserver/numerics/kernels/build.py || true

$(STAMP) $(PEERS_STAMP) $(TORCHFT_STAMP) $(JAX_STAMP) $(GPU_STAMP) $(TORCH_STAMP) $(LLM_STAMP): | kernels

# pip would spend half its time compiling modules that nothing imports. The import compiles what servers and workers need.
$(STAMP): pyproject.toml
	@tools/venv.sh $(PYTHON) .venv pyproject.toml --no-compile -e '.[dev]'
	@$(BIN)/python -c 'import paramserver.server.process, paramserver.worker.bundled.training.train, numpy.random, rich.live'

$(PROTOC_STAMP): tools/protoc-requirements.txt
	@tools/venv.sh $(PYTHON) .venv-protoc tools/protoc-requirements.txt --no-compile -r tools/protoc-requirements.txt

.PHONY: install-peers
install-peers: install $(PEERS_STAMP) ## Set up .venv-peers with what benchmarks compare against

$(PEERS_STAMP): tools/peers-requirements.txt
	@tools/venv.sh $(PYTHON) .venv-peers tools/peers-requirements.txt -r tools/peers-requirements.txt -e .

.PHONY: install-torchft
install-torchft: install $(TORCHFT_STAMP) ## Set up .venv-torchft, whose DiLoCo ours is measured beside

$(TORCHFT_STAMP): tools/torchft-requirements.txt
	@tools/venv.sh $(PYTHON) .venv-torchft tools/torchft-requirements.txt -r tools/torchft-requirements.txt -e .

.PHONY: lint
lint: install ## ruff, mypy, import contracts
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports

.PHONY: format
format: install ## Let ruff format and repair what it can
	$(BIN)/ruff check --fix-only .
	$(BIN)/ruff format .

.PHONY: test
test: ## Lint and the core tests, without the slow ones (about ten minutes on two cores)
	@$(MAKE) --no-print-directory --silent --jobs=2 $(STAMP) $(PROTOC_STAMP)
	@tools/test.sh

.PHONY: test-slow
test-slow: $(STAMP) ## The core tests that take over ten seconds each: long fault scenarios, benchmarks, mutations
	@tools/test.sh slow

.PHONY: test-long
test-long: $(STAMP) ## The long seed sweeps of the simulator, which make test leaves out (up to 20 minutes on two cores)
	@$(BIN)/python -m pytest -n 2 --dist worksteal -m long $(ARGS)

$(JAX_STAMP): tools/jax-requirements.txt
	@tools/venv.sh $(PYTHON) .venv-jax tools/jax-requirements.txt -r tools/jax-requirements.txt -e .

.PHONY: test-jax
test-jax: $(JAX_STAMP) ## The adapters for JAX and Keras, on real servers, against optax (in .venv-jax)
	@tools/test_jax.sh $(ARGS)

$(TORCH_STAMP): tools/torch-requirements.txt
	@NO_DEPS=torchrec==1.8.0 tools/venv.sh $(PYTHON) .venv-torch tools/torch-requirements.txt -r tools/torch-requirements.txt -e .

.PHONY: test-torch
test-torch: $(TORCH_STAMP) ## The adapters for PyTorch and Keras, on real servers, against torch.optim (in .venv-torch)
	@tools/test_torch.sh $(ARGS)

.PHONY: test-frameworks
test-frameworks: $(TORCH_STAMP) ## The Transformers, Lightning and Accelerate integrations, on real servers (in .venv-torch)
	@tools/test_frameworks.sh $(ARGS)

.PHONY: test-cuda
test-cuda: $(if $(CUDA_PYTHON),,$(TORCH_STAMP)) ## The main PyTorch tests on cuda:1, which is simulated with a CPU build of PyTorch (in .venv-torch)
	@CUDA_PYTHON='$(CUDA_PYTHON)' tools/test_cuda.sh $(ARGS)

.PHONY: test-engines
test-engines: $(PEERS_STAMP) ## Workers that Ray and torchrun start, killed and started again (in .venv-peers; two minutes)
	@tools/test_engines.sh $(ARGS)

$(LLM_STAMP): tools/llm-requirements.txt
	@tools/venv.sh $(PYTHON) .venv-llm tools/llm-requirements.txt -r tools/llm-requirements.txt -e .

.PHONY: test-llm
test-llm: $(LLM_STAMP) ## Published weights in Hugging Face's Transformers and in vLLM (in .venv-llm; two minutes)
	@tools/test_llm.sh $(ARGS)

$(FLOWER_STAMP): tools/flower-requirements.txt | kernels
	@tools/venv.sh $(PYTHON) .venv-flower tools/flower-requirements.txt -r tools/flower-requirements.txt -e .

.PHONY: test-flower
test-flower: $(FLOWER_STAMP) ## Durable with Flower's strategies and real Flower processes (in .venv-flower; three minutes)
	@OMP_NUM_THREADS=1 .venv-flower/bin/python -m pytest tests/adapters/flower $(ARGS)

.PHONY: test-versions
test-versions: kernels ## The oldest and the newest PyTorch and Transformers, installed with pip, conda and uv
	@tools/test_versions.sh $(ARGS)

.PHONY: test-deploy
test-deploy: $(STAMP) ## The Helm chart, the alerts, the Slurm script and the image, with the real helm, promtool, Slurm and podman
	@tools/test_deploy.sh $(ARGS)

$(DOCS_STAMP): tools/docs-requirements.txt
	@tools/venv.sh $(PYTHON) .venv-docs tools/docs-requirements.txt -r tools/docs-requirements.txt -e .

.PHONY: docs
docs: $(DOCS_STAMP) ## Build the manual into site/, in strict mode (in .venv-docs)
	@tools/docs.sh $(ARGS)

$(GPU_STAMP): tools/gpu-requirements.txt
	@tools/venv.sh $(PYTHON) .venv-gpu tools/gpu-requirements.txt -r tools/gpu-requirements.txt -e .

$(NVRTC_STAMP): tools/nvrtc-requirements.txt
	@tools/venv.sh $(PYTHON) .venv-nvrtc tools/nvrtc-requirements.txt --no-compile -r tools/nvrtc-requirements.txt -e .

.PHONY: test-nvrtc
test-nvrtc: $(NVRTC_STAMP) ## Compile the GPU kernels with NVRTC, and compare the mock with CuPy (in .venv-nvrtc; needs no GPU)
	@.venv-nvrtc/bin/python -m pytest tests/adapters/nvrtc $(ARGS)

.PHONY: test-sanitizers
test-sanitizers: install ## Fuzz the C extension under AddressSanitizer and UndefinedBehaviorSanitizer (needs GCC)
	@$(BIN)/python -m tools.sanitizers $(ARGS)

# With GPU_PYTHON there is an environment already.
.PHONY: test-gpu
test-gpu: $(if $(GPU_PYTHON),,$(GPU_STAMP)) ## The way between a GPU and host memory, on a GPU (in .venv-gpu; a minute or two)
	@GPU_PYTHON='$(GPU_PYTHON)' tools/test_gpu.sh $(ARGS)

.PHONY: mutants
mutants: install ## Put every known bug back, one by one: each must make a named test fail (under ten minutes)
	@$(BIN)/python -m tests.mutations.runner $(ARGS)

.PHONY: chaos-mutants
chaos-mutants: install ## Real clusters of broken servers: each must be caught by a run of faults (half a minute)
	@$(BIN)/python -m tests.mutations.servers $(ARGS)

.PHONY: test-stub-range
test-stub-range: install ## Run the stubs on the oldest and the newest protobuf and grpcio
	@tools/stub_range.sh $(PYTHON)

.PHONY: test-wheels
test-wheels: ## Run the wheel of each Python on the others; name them with PYTHONS="python3.11 python3.15"
	@tools/wheel_range.sh $(PYTHONS)

.PHONY: protos
protos: install $(PROTOC_STAMP) ## Regenerate the stubs from proto/
	.venv-protoc/bin/python tools/protos.py write

.PHONY: demo
demo: install ## Train, kill a leader, compare the bits; pass flags with ARGS="--json"
	@$(BIN)/paramserver demo $(ARGS)

.PHONY: bench
bench: install ## The short benchmarks that need no other system; prints JSON
	@for name in codecs commit failover kernels push_pull; do echo "== $$name"; $(BIN)/python -m benchmarks.$$name $(ARGS) || exit 1; done

.PHONY: bench-push-pull
bench-push-pull: install install-peers ## Push and pull compared with other systems; rewrites the tables and charts (about 5 minutes)
	@tools/bench_push_pull.sh $(ARGS)

.PHONY: bench-failover
bench-failover: install ## How long training stalls after a leader is lost; rewrites the table and chart (about 6 minutes)
	@tools/bench_failover.sh

.PHONY: bench-faults
bench-faults: install install-peers ## The drill of docs/benchmarks/faults.md for us and for peers: kills and pauses, tables (about 15 minutes)
	@tools/bench_faults.sh $(ARGS)

.PHONY: bench-diloco
bench-diloco: install install-peers install-torchft ## DiLoCo: loss, bytes, kills, thin links, beside torchft; tables and plot (about 25 minutes)
	@tools/bench_diloco.sh $(ARGS)

.PHONY: bench-recipe
bench-recipe: install $(TORCH_STAMP) ## The standard PyTorch recipe compared with DDP: losses, kills, step times, tables (about 35 minutes)
	@.venv-torch/bin/python -m benchmarks.recipe $(ARGS); code=$$?; $(BIN)/python -m tools.tables write && $(BIN)/python -m benchmarks.charts && exit $$code

.PHONY: bench-check
bench-check: install ## Whether a ratio of the stored results fell by more than a fifth below benchmarks/baseline.json
	@$(BIN)/python -m benchmarks.check $$(grep -l '"ratios"' docs/benchmarks/*.json)

.PHONY: clean
clean: ## Remove environments, caches and build outputs
	rm -rf .venv .venv-* build dist .mypy_cache .pytest_cache .ruff_cache .import_linter_cache .hypothesis
	rm -f paramserver/numerics/kernels/*.so
	find . -name __pycache__ -type d -not -path './.git/*' -prune -exec rm -rf {} +
