# In a fresh clone, `make run` starts a local training run and `make test` tests the project.
PYTHON ?= python3
# Number of test processes. Many tests wait for sockets and child processes, so three keep two cores busy.
JOBS ?= 3
VENV := .venv
BIN := $(VENV)/bin
PYTEST = $(BIN)/python -m pytest --numprocesses $(JOBS) --dist worksteal
# Extra package index for PyTorch. On ARM, the default is the CPU index, because the build on PyPI pulls in gigabytes of
# CUDA. On an ARM machine with an NVIDIA GPU, disable it: make run TORCH_INDEX_URL=
TORCH_INDEX_URL ?= $(if $(filter Linux-aarch64 Linux-arm64,$(shell uname -s)-$(shell uname -m)),https://download.pytorch.org/whl/cpu)
# --no-compile saves a minute. Python compiles modules when they are first imported.
INSTALL = $(BIN)/python -m pip install --quiet --no-compile --constraint constraints.txt $(if $(TORCH_INDEX_URL),--extra-index-url $(TORCH_INDEX_URL))
# Generate code with the oldest supported protobuf tools, because generated code rejects older runtimes.
PROTO_TOOLS := grpcio-tools==1.72.1
PROTO_VENV := .venv-proto
LIBRARIES := .venv-libraries
PROGRAMS := .venv-programs
SKYPILOT := .venv-skypilot
PYTHON310 ?= python3.10
VENV310 := .venv-python310
WINE_VENV := .venv-wine
GENERATED := proto/loscar_proto/_generated
# With this variable set, every process recompiles PyTorch and takes three times as long to start.
unexport PYTHONDONTWRITEBYTECODE
# Use Compose v2 if available, and otherwise docker-compose 1.29. COMPOSE_FILE can add overlays:
# deploy/compose.yaml:deploy/…
COMPOSE = $(shell docker compose version >/dev/null 2>&1 && echo docker compose || echo docker-compose)
up down: export COMPOSE_FILE ?= deploy/compose.yaml
up down: export COMPOSE_PROJECT_NAME ?= loscar

.PHONY: speedup release run test test-integrations test-deployment test-kubernetes test-slow test-all test-long test-python310 test-wine test-gpu up down compose-test docs bench convergence chaos fuzz schedules soak load loadtest claims lint types types-platforms proto clean

run: $(VENV)/worker.stamp
	$(BIN)/loscar run $(ARGS)

test: lint types
	$(PYTEST) -m "not slow and not long" $(ARGS)

# The tests of the integrations with Lightning, Transformers, Accelerate and PEFT.
test-integrations: $(VENV)/dev.stamp
	$(PYTEST) $(addprefix tests/integration/test_,callbacks.py peft.py saving.py ranks.py) $(ARGS)

# One Compose deployment that trains to its end. It needs a container engine.
test-deployment: $(VENV)/test.stamp
	$(BIN)/python -m pytest tests/deployment/compose/test_stack.py -k "confined_and_healthy or ending_the_run" $(ARGS)

# Training runs on the cluster that kubectl points to, in namespaces of their own. The cluster must be able to pull
# LOSCAR_SERVER_IMAGE and LOSCAR_WORKER_IMAGE.
test-kubernetes: $(VENV)/test.stamp
	$(BIN)/python -m pytest tests/deployment/cluster $(ARGS)

# The tests that `make test` leaves out because they are slow. They run every night and before a release.
test-slow: $(VENV)/dev.stamp $(PROTO_VENV)/stamp
	$(PYTEST) -m "slow and not long" $(ARGS)

# Everything that an ordinary Linux machine can test; about an hour. Container tests are skipped without an engine.
test-all: export LOSCAR_TEST_MINUTES ?= 90
test-all: PYTEST += --hypothesis-profile=random
test-all: test types-platforms test-slow compose-test

# Tests that take minutes, or need a browser, Ray, systemd, Slurm or many training libraries.
test-long: $(VENV)/long.stamp $(LIBRARIES)/stamp $(PROGRAMS)/stamp $(SKYPILOT)/stamp
	$(BIN)/python -m pytest -m long $(ARGS)
	$(LIBRARIES)/bin/python -m pytest -m long tests/e2e/test_libraries.py $(ARGS)
	$(PROGRAMS)/bin/python -m pytest -m long tests/e2e/test_programs.py $(ARGS)

# The worker's tests on Python 3.10, and a run with workers of both versions. PYTHON must be 3.11 or newer.
test-python310: $(VENV)/test.stamp
	$(MAKE) PYTHON=$(PYTHON310) VENV=$(VENV310) $(VENV310)/test.stamp
	$(VENV310)/bin/python -m pytest --numprocesses $(JOBS) -m "not slow and not long" tests/unit/worker tests/unit/proto \
		tests/integration/test_join.py tests/integration/test_session.py $(ARGS)
	$(VENV310)/bin/python -m pytest tests/integration/test_attach.py tests/e2e/test_recovery.py \
		-k "unmodified_scripts_join or exit_handler_knows or server_crash_loses" $(ARGS)
	$(BIN)/python -m pytest tests/e2e/test_python310.py $(ARGS)

# Windows workers under Wine against a Linux server, and then the tests of the Windows job in the GitHub workflow.
test-wine: $(VENV)/test.stamp $(WINE_VENV)/stamp
	$(BIN)/python -m pytest tests/platforms -k wine $(ARGS)
	tests/platforms/wine.sh python -m pytest -m "not long" tests/platforms $(ARGS) </dev/null

# Tests and a benchmark that need a GPU. For a machine without a network see tests/gpu/pack.sh.
test-gpu: $(VENV)/dev.stamp
	PYTHON=$(BIN)/python sh tests/gpu/run.sh $(ARGS)

# Run all tests, build the source archive and the wheel in dist/, and test both in new environments.
release: test-all
	$(BIN)/python -m pip install --quiet --constraint constraints.txt build twine
	rm -rf dist
	$(BIN)/python -m build
	$(BIN)/python -m twine check --strict dist/*
	LOSCAR_DIST=$(CURDIR)/dist $(BIN)/python -m pytest -m long tests/deployment/test_packaging.py $(ARGS)

# Run a server and workers in containers; see docs/guides/docker-compose.md. `make down ARGS=-v` also removes the
# volumes. Custom images are neither built nor replaced.
up: export LOSCAR_REVISION ?= $(shell git rev-parse HEAD 2>/dev/null)
up: STOCK = $(strip $(if $(LOSCAR_SERVER_IMAGE),,server) $(if $(LOSCAR_WORKER_IMAGE),,worker))
up:
	$(if $(STOCK),$(COMPOSE) -f deploy/compose.images.yaml build $(STOCK))
	$(COMPOSE) up --detach $(ARGS)

down:
	$(COMPOSE) down $(ARGS)

# Tests with real containers; takes some minutes and needs a container engine.
compose-test: $(VENV)/test.stamp
	$(BIN)/python -m pytest tests/deployment/compose $(ARGS)

# Build the documentation in site/. Warnings are errors.
docs: $(VENV)/docs.stamp
	$(BIN)/mkdocs build --strict $(ARGS)

# Run the benchmarks in sequence, which takes about an hour. Downloads a9a if it is missing.
bench: $(VENV)/bench.stamp
	status=0; for script in commands/cli_start.py worker/session_overhead.py worker/training_thread.py \
		worker/training_throughput.py server/goodput.py server/averaging.py \
		"server/averaging.py --params 250e3 --rounds 100" links/link_payload.py links/index_coding.py links/wire_dtypes.py \
		links/topk.py server/shards.py memory/large_model.py commands/default_run.py "learning/a9a.py --download" \
		speedup/loss_gain.py; do \
		$(BIN)/python benchmarks/$$script || status=1; done; $(BIN)/python benchmarks/summary.py; exit $$status

# The speedup over the fastest machine; about three CPU hours without recorded runs. ARGS="--data-dir DIR" finds CIFAR-10.
speedup: $(VENV)/dev.stamp
	$(BIN)/python benchmarks/speedup/speedup.py $(ARGS)

# Measure loss per byte for all wire dtypes and selections (15 minutes). Needs CIFAR-10 in the data directory.
convergence: $(VENV)/dev.stamp
	status=0; for task in digits "cifar10 --seeds 0,1"; do \
		$(BIN)/python benchmarks/learning/convergence.py --task $$task $(ARGS) || status=1; done; exit $$status

# Inject process and link failures for a minute, then audit the run. Uses five seeds of about three minutes each.
chaos: $(VENV)/worker.stamp
	$(BIN)/python benchmarks/reliability/chaos.py $(ARGS)

# Fuzz the server with a million random message sequences. Coverage-guided if atheris has a wheel for this Python.
fuzz: $(VENV)/fuzz.stamp
	$(BIN)/python tests/protocol/fuzz --output benchmarks/results/fuzz.json $(ARGS)

# Test the state machines with far more random schedules than `make test` does.
schedules: $(VENV)/dev.stamp
	PYTHONPATH=tests/harness:tests/protocol $(BIN)/python -P benchmarks/reliability/schedules.py $(ARGS)

# Run rounds for an hour while workers join and leave.
soak: $(VENV)/worker.stamp
	$(BIN)/python benchmarks/reliability/soak.py $(ARGS)

# The cost of a round with up to 256 synthetic workers; ten minutes.
load: $(VENV)/worker.stamp
	$(BIN)/python benchmarks/server/load.py $(ARGS)

# The compose stack over slow and lossy links: five minutes, besides building images. Needs root and a container engine.
loadtest: $(VENV)/test.stamp
	PYTHONPATH=tests/deployment/compose $(BIN)/python benchmarks/server/compose_load.py $(ARGS)

# Tests of the papers' claims on real data, and their experiments; some hours. Each script can also be run alone.
claims: $(VENV)/dev.stamp
	status=0; for script in benchmarks/papers/[a-z]*.py; do $(BIN)/python $$script || status=1; done; exit $$status

lint: $(VENV)/test.stamp
	@$(BIN)/python -c 'import sys; sys.exit("the checks and the full test suite need Python 3.11 or newer" if sys.version_info < (3, 11) else 0)'
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/lint-imports --no-cache --no-logo

types: $(VENV)/test.stamp
	$(BIN)/mypy --num-workers 2

# Finds uses of functions and constants that Windows or macOS lack.
types-platforms: $(VENV)/test.stamp
	for platform in win32 darwin; do $(BIN)/mypy --platform $$platform --cache-dir .mypy_cache/$$platform || exit; done

proto: $(PROTO_VENV)/stamp
	$(PROTO_VENV)/bin/python proto/generate.py $(GENERATED)

$(VENV)/bin/python:
	$(PYTHON) -c 'import sys; sys.exit("loscar needs Python 3.10 or newer, this is " + sys.version.split()[0] if sys.version_info < (3, 10) else 0)'
	$(PYTHON) -m venv $(VENV)

$(VENV)/worker.stamp: pyproject.toml constraints.txt | $(VENV)/bin/python
	$(INSTALL) --editable '.[lab]'
	touch $@

$(VENV)/test.stamp: pyproject.toml constraints.txt | $(VENV)/bin/python
	$(INSTALL) --editable '.[test]'
	touch $@ $(VENV)/worker.stamp

$(VENV)/dev.stamp: pyproject.toml constraints.txt | $(VENV)/bin/python
	$(INSTALL) --editable '.[dev]'
	touch $@ $(VENV)/test.stamp $(VENV)/worker.stamp

$(VENV)/long.stamp: pyproject.toml constraints.txt | $(VENV)/bin/python
	$(INSTALL) --editable '.[dev,ray]' datasets
	touch $@

$(VENV)/docs.stamp: pyproject.toml constraints.txt | $(VENV)/bin/python
	$(INSTALL) --editable '.[docs]'
	touch $@

$(VENV)/bench.stamp: pyproject.toml constraints.txt | $(VENV)/bin/python
	$(INSTALL) --editable '.[dev]'
	$(INSTALL) --editable '.[bench]' \
		&& touch $@ || echo 'torchft cannot be installed here: it will be missing from the comparison' >&2
	touch $(VENV)/dev.stamp $(VENV)/test.stamp $(VENV)/worker.stamp

$(VENV)/fuzz.stamp: pyproject.toml constraints.txt | $(VENV)/bin/python
	$(INSTALL) --editable .
	$(INSTALL) --only-binary atheris --editable '.[fuzz]' \
		&& touch $@ || echo 'atheris cannot be installed here: fuzzing without coverage guidance' >&2

$(PROTO_VENV)/stamp: Makefile
	$(PYTHON) -m venv $(PROTO_VENV)
	$(PROTO_VENV)/bin/python -m pip install --quiet --no-compile '$(PROTO_TOOLS)' 'setuptools<81'
	touch $@

$(WINE_VENV)/stamp: pyproject.toml constraints.txt tests/platforms/wine.sh
	tests/platforms/wine.sh --install </dev/null
	touch $@

# This environment takes several gigabytes.
$(LIBRARIES)/stamp: pyproject.toml constraints.txt examples/libraries/requirements.txt
	$(PYTHON) -m venv $(LIBRARIES)
	$(LIBRARIES)/bin/python -m pip install --quiet --no-compile --requirement examples/libraries/requirements.txt --editable '.[test]'
	touch $@

# So does this one.
$(PROGRAMS)/stamp: pyproject.toml tests/e2e/programs-requirements.txt
	$(PYTHON) -m venv $(PROGRAMS)
	$(PROGRAMS)/bin/python -m pip install --quiet --no-compile --requirement tests/e2e/programs-requirements.txt --editable '.[test]'
	touch $@

$(SKYPILOT)/stamp: Makefile
	$(PYTHON) -m venv $(SKYPILOT)
	$(SKYPILOT)/bin/python -m pip install --quiet --no-compile skypilot==0.14.1
	touch $@

clean:
	rm -rf $(VENV) $(PROTO_VENV) $(LIBRARIES) $(PROGRAMS) $(SKYPILOT) $(VENV310) $(WINE_VENV) .mypy_cache .ruff_cache .pytest_cache .hypothesis dist
