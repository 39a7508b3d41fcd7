# Every target sets up its own environment. You need Python 3.14 or later, make and a C compiler.
SHELL := /bin/bash
PYTHON ?= python3
BIN := .venv/bin
ARGS ?=
# The tests and benchmarks start hundreds of processes. Without cached bytecode, each would compile the package again.
unexport PYTHONDONTWRITEBYTECODE
# npm and pip do not check for newer versions of themselves.
export npm_config_update_notifier = false
export PIP_DISABLE_PIP_VERSION_CHECK = 1

.DEFAULT_GOAL := help
# Only the environments' stamps are files.
.PHONY: $(shell grep -oE '^[a-z-]+:' Makefile | tr -d :)

help: ## List the targets
	@grep -hE '^[a-z-]+:.*##' Makefile | sed -E 's/:.*## /\t/' | expand -t 20

demo: install ## Train while a server and a worker are killed, and check the weights; pass flags with ARGS
	@$(BIN)/paramserver demo $(ARGS)

# CuPy runs on a GPU if the machine has one, and on the software device (tests/softgpu) otherwise.
# SOFTGPU=softgpu-cuda13 selects the CUDA 13 build of CuPy for the software device.
SOFTGPU ?= softgpu
ON_SOFTGPU = .venv-$(SOFTGPU)/bin/python -m tests.softgpu
GPU := $(if $(filter demo-cupy test-gpu,$(MAKECMDGOALS)),$(shell nvidia-smi -L 2>/dev/null | grep -m 1 '^GPU' | tr -d '()'))
ON_GPU = echo 'CuPy runs on $(or $(GPU),the GPU that $(GPU_PYTHON) finds)' >&2; PARAMSERVER_GPU=1 $(or $(GPU_PYTHON),.venv-gpu/bin/python)
WITH_CUPY = $(if $(GPU)$(GPU_PYTHON),$(ON_GPU),$(ON_SOFTGPU) python)
CUPY_ENV = $(if $(GPU_PYTHON),,.venv-$(if $(GPU),gpu,$(SOFTGPU))/.installed)

demo-cupy: $(CUPY_ENV) ## Run the demo with CuPy workers, on a GPU or else on a software device
	@# The software device is slow, so a small machine needs more than the default time limit.
	@$(WITH_CUPY) -m paramserver demo --device cupy $(if $(findstring --timeout,$(ARGS)),,--timeout 1800) $(ARGS)

# --- Environments. Each is a dependency group of pyproject.toml, with the versions in environments.lock.

env = .venv-$(1)/.installed
define install-group
@$(PYTHON) -c 'import sys; sys.version_info >= (3, 14) or sys.exit("Python 3.14 or later is required: make PYTHON=python3.14")'
@$(PYTHON) tools/environments.py install $(1) $(@D)
endef

.venv-%/.installed: pyproject.toml environments.lock | kernels
	$(call install-group,$*)

# The import compiles the modules that servers and workers need.
.venv/.installed: pyproject.toml environments.lock | kernels
	$(call install-group,dev)
	@$(BIN)/python -c 'import paramserver.server.process, paramserver.worker.bundled.training.train, numpy.random, rich.live'

install: .venv/.installed ## Set up .venv for the demo, the core tests and the benchmarks
install-ci: $(foreach one,torch cuda jax flower newest-python docs softgpu,$(call env,$(one))) ## Set up the other environments of CI
	@# The import compiles these libraries once. Otherwise, the processes of three targets would all do so at the same time.
	@.venv-torch/bin/python -c 'import torch._dynamo, torch.distributed.fsdp, transformers.trainer, lightning, datasets'
install-peers: install $(call env,peers) ## Set up the systems that the benchmarks compare with

# Without Node.js, the tests of the example are skipped.
NODE_PACKAGES = $(if $(shell command -v node),examples/node_client/node_modules/.installed)
examples/node_client/node_modules/.installed: examples/node_client/package.json examples/node_client/package-lock.json
	cd examples/node_client && npm ci --ignore-scripts --no-audit --no-fund
	@touch $@
install-node: $(NODE_PACKAGES) ## Install the packages of the Node.js example

lock: $(call env,lock) ## Update environments.lock from pyproject.toml; ARGS=--upgrade selects the newest versions
	@.venv-lock/bin/python tools/environments.py lock $(ARGS)

# All environments share one binary in the source tree. A failed build prints a warning, and NumPy is used instead.
kernels: ## Build the C extension if its sources have changed
	@$(PYTHON) paramserver/numerics/kernels/build.py || true

# --- Lint and the core tests

lint: install ## Run ruff, mypy and the import contracts
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports

lint-torch: install $(call env,torch) ## Run mypy with PyTorch installed
	$(BIN)/mypy --python-executable .venv-torch/bin/python --cache-dir .mypy_cache/torch paramserver

format: install ## Format the code, and apply ruff's automatic fixes
	$(BIN)/ruff check --fix-only .
	$(BIN)/ruff format .

check: install install-node $(call env,protoc) ## Run lint, the tests of lists, and the tests and mutations of the changed files; see ARGS=--help
	@$(BIN)/python -m tools.check $(ARGS)

test: install ## Run lint, the quick tests, and the README's cluster, client and fault benchmark
	@tools/test.sh

test-slow: install install-node $(call env,protoc) ## Run all other core tests, except the long ones
	@tools/test.sh slow

test-long: install $(foreach one,torch cuda jax flower newest-python lock $(SOFTGPU),$(call env,$(one))) ## Run the complete sweeps, of which CI runs samples; resumes on the same commit
	@$(BIN)/python -m tools.long_tests $(addprefix long-,core torch jax flower newest-python gpu cuda)

# The parts of test-long. Each runs pytest once. tools/long_tests.py sets OMIT_PASSED to the options that resume a part.
OMIT_PASSED =
long-core:
	@$(BIN)/python -m pytest -n 2 --dist worksteal -m long $(ARGS) $(OMIT_PASSED)
long-torch:
	@KERAS_BACKEND=torch $(call pytest,.venv-torch/bin/python,torch frameworks keras,$(PARALLEL) -m long) $(OMIT_PASSED)
long-jax:
	@$(ON_JAX) $(call pytest,.venv-jax/bin/python,jax keras,-m long) $(OMIT_PASSED)
long-flower:
	@$(call pytest,.venv-flower/bin/python,flower,-m long) $(OMIT_PASSED)
long-newest-python:
	@$(call pytest,.venv-newest-python/bin/python,$(RESUME_TESTS),-m 'long and (rotating or each_value) and not libraries') $(OMIT_PASSED)
long-gpu:
	@$(call cupy-pytest,$(ON_SOFTGPU) python,cupy and long) $(OMIT_PASSED)
long-cuda:
	@PARAMSERVER_TEST_CUDA=1 $(call pytest,.venv-cuda/bin/python,cuda torch frameworks,-m 'cuda and long') $(OMIT_PASSED)

mutants: install $(call env,torch) $(call env,softgpu) ## Reintroduce each known bug, and check that a test fails
	@$(BIN)/python -m tests.mutations.runner $(ARGS)

chaos-mutants: install ## Check that fault injection detects deliberately broken servers
	@$(BIN)/python -m tests.mutations.servers $(ARGS)

# --- Integrations

# $(call pytest,PYTHON,DIRECTORIES,OPTIONS) tests directories under tests/adapters, unless ARGS names other paths.
# The libraries use one thread, because the tests expect bit-identical results.
pytest = OMP_NUM_THREADS=1 $(1) -m pytest -o testpaths='$(addprefix tests/adapters/,$(2))' -m 'not long' $(3) $(ARGS)
PARALLEL ?= -n 2 --dist loadfile

test-torch: $(call env,torch) ## Test the PyTorch adapter, and Keras on PyTorch
	@KERAS_BACKEND=torch $(call pytest,.venv-torch/bin/python,torch keras,$(PARALLEL))

test-frameworks: $(call env,torch) ## Test the Transformers, Lightning and Accelerate integrations
	@PRELOAD=transformers.trainer $(call pytest,.venv-torch/bin/python,frameworks,$(PARALLEL))

test-cuda: $(if $(CUDA_PYTHON),,$(call env,cuda)) ## Run the main PyTorch tests on simulated GPUs, or on real ones with CUDA_PYTHON; needs conda
	@PARAMSERVER_TEST_CUDA=1 $(call pytest,$(or $(CUDA_PYTHON),.venv-cuda/bin/python),cuda torch frameworks,-m 'cuda and not long')

RESUME_TESTS = $(addprefix torch/test_torch_,boundaries.py iterations.py run_endings.py run_resuming.py run_results.py) frameworks/test_run_grammar.py
TLS_TESTS = ../unit/consensus/transport/test_transport_tls.py
test-newest-python: $(call env,newest-python) ## Test resuming and direct TLS, which depend on CPython's internals, on a newer Python; needs conda
	@$(call pytest,.venv-newest-python/bin/python,$(RESUME_TESTS) $(TLS_TESTS),-m 'not long and not libraries')

ON_JAX = KERAS_BACKEND=jax JAX_PLATFORMS=cpu XLA_FLAGS="$$XLA_FLAGS --xla_cpu_multi_thread_eigen=false"
test-jax: $(call env,jax) ## Test the JAX adapter, and Keras on JAX
	@$(ON_JAX) $(call pytest,.venv-jax/bin/python,jax keras)

test-flower: $(call env,flower) ## Test the Flower integration with real Flower processes
	@$(call pytest,.venv-flower/bin/python,flower)

SMOKE_TORCH = torch/test_torch_training.py::test_training_matches_single_process_pytorch \
	frameworks/test_transformers.py::test_the_default_arguments_of_transformers_work \
	frameworks/test_lightning_trainer.py::test_local_updates_give_the_same_run_after_interruptions \
	frameworks/test_accelerate.py::test_the_recipe_resumes_exactly_and_its_metrics_are_global
SMOKE_JAX = jax/test_jax_training.py::test_optax_style_update_matches_optax \
	keras/test_keras_diloco.py::test_the_run_averages_weights_and_statistics_with_another_worker
SMOKE_FLOWER = flower/test_flower_strategies.py::test_resumed_run_matches_plain_flower
smoke = $(call pytest,.venv-$(1)/bin/python,$(1),$(addprefix tests/adapters/,$(2)))
test-smoke: $(call env,torch) $(call env,jax) $(call env,flower) ## Run one test per framework, out of those of the targets above
	@$(call smoke,torch,$(SMOKE_TORCH)); status=$$?; \
		$(ON_JAX) $(call smoke,jax,$(SMOKE_JAX)) || status=1; \
		$(call smoke,flower,$(SMOKE_FLOWER)) && exit $$status

test-engines: $(call env,peers) ## Test workers that Ray and torchrun start and restart
	@$(call pytest,.venv-peers/bin/python -m benchmarks.peers.isolation .venv-peers/bin/python,engines)

test-llm: $(call env,llm) ## Load published weights into Transformers and vLLM
	@$(call pytest,.venv-llm/bin/python,llm)

test-nvrtc: $(call env,$(SOFTGPU)) ## Compile the GPU kernels for each architecture; needs no GPU
	@$(call pytest,.venv-$(SOFTGPU)/bin/python,nvrtc)

softgpu: $(call env,$(SOFTGPU)) ## Run the command in ARGS with the real CuPy on a software device
	@$(ON_SOFTGPU) $(ARGS)

# Only the files with such tests are collected, because others need packages that these environments lack.
CUPY_TESTS = $(shell grep -rlE --include='test_*.py' 'mark\.cupy|device\.helpers' tests | sort)
cupy-pytest = export OMP_NUM_THREADS=1; $(1) -m pytest -o testpaths='$(CUPY_TESTS)' -m '$(2)' $(ARGS)
test-gpu: $(CUPY_ENV) ## Test with the real CuPy, on a GPU or else on a software device; GPU_PYTHON selects a Python for a GPU
	@$(call cupy-pytest,$(WITH_CUPY),cupy and not long)

test-versions: kernels ## Test the oldest and newest frameworks, installed with pip and uv
	@tools/test_versions.sh $(ARGS)

test-browser: install ## Test the monitoring page in Chromium, which must be installed
	@$(BIN)/python -m benchmarks.peers.isolation $(BIN)/python -m pytest tests/adapters/browser $(ARGS)

test-deploy: install $(call env,torch) ## Test the Helm chart, alerts, Slurm script and image with the real tools
	@tools/test_deploy.sh $(ARGS)

kubernetes: install $(call env,torch) ## Open a shell, or run the command in ARGS, on a temporary Kubernetes node with our image
	@tools/test_deploy.sh --kubernetes $(ARGS)

test-sanitizers: install ## Fuzz the C extension under AddressSanitizer and UndefinedBehaviorSanitizer; needs GCC
	@$(BIN)/python -m tools.sanitizers $(ARGS)

test-stub-range: install ## Run the stubs on the oldest and newest protobuf and grpcio
	@tools/stub_range.sh $(PYTHON)

test-wheels: ## Run each Python's wheel on the other Pythons, as in PYTHONS="python3.14 python3.15"
	@tools/wheel_range.sh $(PYTHONS)

# --- Generated files

docs: $(call env,docs) ## Build the manual into site/
	@tools/docs.sh $(ARGS)

generate: protos ## Regenerate the stubs, the list of public names, the manual's tables and the Kubernetes manifests
	$(BIN)/python -m tools.api write
	$(BIN)/python -m tools.tables write
	@# Only a changed chart needs Helm.
	$(BIN)/python -m tools.chart check 2>/dev/null || $(BIN)/python -m tools.chart write

protos: install $(call env,protoc) ## Regenerate the stubs from proto/
	.venv-protoc/bin/python tools/protos.py write

# --- Benchmarks. Those that state a duration also update the stored results and the manual.

bench: install ## Run the short benchmarks that need no other system, and print JSON
	@for name in codecs commit failover kernels push_pull; do echo "== $$name"; $(BIN)/python -m benchmarks.$$name $(ARGS) || exit 1; done

bench-headline: install-peers $(call env,torch) ## Measure the manual's benchmarks, and rewrite their tables and chart (20 minutes); see ARGS=--help
	@$(BIN)/python -m benchmarks.headline $(ARGS)

bench-failover: install ## Of those, only measure how long training stalls after a leader is lost (2 minutes)
	@$(BIN)/python -m benchmarks.headline --only failover

bench-faults: install-peers ## Of those, only kill a server of paramserver and of other systems (4 minutes)
	@$(BIN)/python -m benchmarks.headline --only failover-peers,failover $(ARGS)

clean: ## Remove environments, caches and build outputs
	rm -rf .venv .venv-* examples/node_client/node_modules build dist .mypy_cache .pytest_cache .ruff_cache .import_linter_cache .hypothesis
	rm -f paramserver/numerics/kernels/*.so
	find . -name __pycache__ -type d -not -path './.git/*' -prune -exec rm -rf {} +
