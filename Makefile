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
# Generate code with the oldest supported protobuf tools, because generated code rejects older runtimes. They have no
# build for the newest Pythons.
PROTO_TOOLS := grpcio-tools==1.72.1
PROTO_VENV := .venv-proto
LIBRARIES := .venv-libraries
PROGRAMS := .venv-programs
PYTHON310 ?= python3.10
PYTHON311 ?= python3.11
PYTHON314 ?= python3.14
VENV310 := .venv-python310
OLDEST := .venv-oldest
OLD_TORCH := .venv-versions
WINE_VENV := .venv-wine
GENERATED := proto/loscar_proto/_generated
# With this variable set, every process recompiles PyTorch and takes three times as long to start.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: help run test test-all containers-half simulations-half test-extra lint bench docs proto up down release clean

run: $(VENV)/worker.stamp ## Train the demo with a server and four local workers.
	$(BIN)/loscar run $(ARGS)

test: $(VENV)/test.stamp ## Run the linters and the fast tests.
	$(MAKE) --no-print-directory --jobs 2 --old-file $< lint $(VENV)/bytecode.stamp $(VENV)/kernels.stamp
	$(PYTEST) -m "not (extended or slow or long)" $(ARGS)

help: ## List these targets.
	@awk -F ':.* ## ' '/^[a-z].* ## / {printf "%-28s %s\n", $$1, $$2}' Makefile

lint: $(VENV)/test.stamp ## Run only the linters.
	@$(BIN)/python -c 'import sys; sys.exit("the checks and the full test suite need Python 3.15" if sys.version_info < (3, 15) else 0)'
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/lint-imports --no-cache --no-logo
	$(BIN)/mypy

# Expands to nothing if NAME is one of the given names, and otherwise stops make.
check-name = $(if $(and $(filter 1,$(words $(NAME))),$(filter $1,$(NAME))),,\
	$(error `make $@` needs NAME=..., got '$(NAME)'. The names are: $(sort $1)))

# The suites of `make test-extra NAME=...`, which CONTRIBUTING.md describes. `suite.NAME` holds the commands of a suite,
# and `needs.NAME` the environments that it needs.
SUITES = $(patsubst suite.%,%,$(filter suite.%,$(.VARIABLES)))

needs.extended := $(VENV)/dev.stamp
suite.extended = $(PYTEST) -m "extended and not (slow or long)" $(ARGS)

needs.slow := $(VENV)/dev.stamp
suite.slow = $(PYTEST) -m "slow and not long" $(ARGS)

# To repeat the selection of another commit, pass its hash as COMMIT.
COMMIT ?= $(shell git rev-parse HEAD 2>/dev/null)
needs.rotation := $(VENV)/dev.stamp
suite.rotation = $(PYTEST) -m "(extended or slow) and not long" --rotation=$(COMMIT) $(ARGS)

needs.scripts := $(VENV)/dev.stamp
suite.scripts = $(BIN)/python tests/harness/scripts/generated --jobs $(JOBS) $(ARGS)

needs.deployment := $(VENV)/test.stamp
suite.deployment = $(BIN)/python -m pytest tests/deployment/compose -m ci $(ARGS)

needs.compose := $(VENV)/test.stamp
suite.compose = $(BIN)/python -m pytest tests/deployment/compose $(ARGS)

needs.kubernetes := $(VENV)/test.stamp
suite.kubernetes = $(BIN)/python -m pytest tests/deployment/cluster $(ARGS)

needs.types := $(VENV)/test.stamp
suite.types = for platform in win32 darwin; do $(BIN)/mypy --platform $$platform --cache-dir .mypy_cache/$$platform || exit; done

needs.gpu := $(VENV)/dev.stamp
suite.gpu = PYTHON=$(BIN)/python sh tests/gpu/run.sh $(ARGS)

needs.long := $(VENV)/dev.stamp $(LIBRARIES)/stamp $(PROGRAMS)/stamp
define suite.long
$(BIN)/python -m pytest -m long $(ARGS)
$(LIBRARIES)/bin/python -m pytest -m long tests/e2e/test_libraries.py tests/e2e/test_common_scripts.py \
	tests/e2e/test_resumed_trainers.py tests/docs/test_split_data_page.py tests/deployment/test_ray.py $(ARGS)
$(LIBRARIES)/bin/python -m pytest tests/integration/test_unfamiliar_types.py -k graph_batch $(ARGS)
$(PROGRAMS)/bin/python -m pytest -m long tests/e2e/test_programs.py $(ARGS)
endef

# One run mixes workers of both versions.
needs.python310 := $(VENV)/test.stamp $(PROTO_VENV)/stamp
define suite.python310
$(MAKE) PYTHON=$(PYTHON310) VENV=$(VENV310) $(VENV310)/test.stamp
$(VENV310)/bin/python -m pytest --numprocesses $(JOBS) -m "not slow and not long" tests/unit/worker tests/unit/proto \
	tests/integration/test_join.py tests/integration/test_session.py $(ARGS)
$(VENV310)/bin/python -m pytest tests/integration/test_attach.py tests/e2e/test_recovery.py \
	-k "unmodified_scripts_join or exit_handler_knows or server_crash_loses" $(ARGS)
$(BIN)/python -m pytest tests/e2e/test_python310.py tests/test_structure.py $(ARGS)
endef

needs.hosts := $(VENV)/test.stamp
define suite.hosts
$(MAKE) PYTHON=$(PYTHON310) VENV=$(VENV310) $(VENV310)/worker.stamp
$(BIN)/python -m pytest tests/deployment/test_ssh_hosts.py tests/deployment/test_ssh_runs.py $(ARGS)
endef

# The worker patches private interfaces of Python and PyTorch, so their oldest supported versions are tested too.
needs.versions := $(OLD_TORCH)/stamp
OLD_PYTEST = $(OLD_TORCH)/bin/python -m pytest --numprocesses $(JOBS) -W ignore::FutureWarning -W ignore::UserWarning
define suite.versions
$(OLD_PYTEST) -m "not (extended or slow or long)" $(ARGS)
$(OLD_PYTEST) tests/e2e/test_loading_cost.py \
	$(addprefix tests/integration/test_,attach.py logged_numbers.py partial_loading.py skipped_passes.py split_work.py) $(ARGS)
endef

# Every direct dependency has the lowest version that pyproject.toml and the other dependencies allow.
needs.oldest := $(OLDEST)/stamp
suite.oldest = $(OLDEST)/bin/python -m pytest --numprocesses $(JOBS) tests/unit/worker/test_hooks.py \
	$(addprefix tests/integration/test_,callbacks.py continuing.py logged_numbers.py peft.py) \
	tests/e2e/test_trainer_roles.py -W ignore $(ARGS)

needs.wine := $(VENV)/test.stamp $(WINE_VENV)/stamp
define suite.wine
$(BIN)/python -m pytest tests/platforms -k wine $(ARGS)
tests/platforms/wine.sh python -m pytest -m "not long" tests/platforms $(ARGS) </dev/null
endef

test-extra: $(needs.$(NAME)) ## Run the suite NAME=..., or list the suites.
	$(call check-name,$(SUITES))
	$(suite.$(NAME))

# Everything that an ordinary Linux machine can test. Without an engine, container tests are skipped.
test-all: export LOSCAR_TEST_MINUTES ?= 90
test-all: PYTEST += --hypothesis-profile=random
test-all: test $(needs.slow) ## Run all tests, which takes over two hours on two cores.
	$(PYTEST) -m "(extended or slow) and not long" --ignore tests/protocol $(ARGS)
	$(MAKE) --no-print-directory --jobs 2 containers-half simulations-half

# Containers mostly wait, and simulations only compute. So the simulations use the time that the containers leave.
containers-half:
	$(suite.compose)

simulations-half:
	$(suite.types)
	nice $(PYTEST) --hypothesis-profile=random -m "(extended or slow) and not long" tests/protocol $(ARGS)

# `make bench NAME=...` runs the script of that name in benchmarks/, or the fuzzer. ARGS=--help describes it.
BENCHMARKS := fuzz $(filter-out _%,$(basename $(notdir $(wildcard benchmarks/*/*.py))))
BENCH_SCRIPT = $(wildcard benchmarks/*/$(NAME).py)
bench.fuzz = $(BIN)/python tests/protocol/fuzz --output benchmarks/results/fuzz.json
bench-needs.fuzz := $(VENV)/fuzz.stamp
# An invalid name installs nothing.
BENCH_NEEDS = $(or $(bench-needs.$(NAME)),$(if $(filter $(BENCHMARKS),$(NAME)),$(VENV)/dev.stamp))

bench: $(BENCH_NEEDS) ## Run the benchmark NAME=..., or list the benchmarks.
	$(call check-name,$(BENCHMARKS))
	$(or $(bench.$(NAME)),$(BIN)/python $(BENCH_SCRIPT)) $(ARGS)

# Run all tests, build the source archive and the wheel in dist/, and test both in new environments.
release: test-all
	$(BIN)/python -m pip install --quiet --constraint constraints.txt build twine
	rm -rf dist
	$(BIN)/python -m build
	$(BIN)/python -m twine check --strict dist/*
	LOSCAR_DIST=$(CURDIR)/dist $(BIN)/python -m pytest -m long tests/deployment/test_packaging.py $(ARGS)

# Train in containers: make up LOSCAR_PROJECT=DIR LOSCAR_COMMAND="python train.py". See docs/compose.md.
COMPOSE = $(if $(shell docker compose version 2>/dev/null),docker compose,docker-compose)
# A build would replace an image that the user has named.
OWN_IMAGES = $(LOSCAR_SERVER_IMAGE)$(LOSCAR_WORKER_IMAGE)$(shell grep -Es '^[^\#]*(SERVER|WORKER)_IMAGE' .env)
up: ## Rebuild the images, and run `docker compose up`.
	$(COMPOSE) up $(if $(OWN_IMAGES),,--build) $(ARGS)

down: ## Pause that run, and remove its containers.
	$(COMPOSE) down --remove-orphans $(ARGS)

# Build the documentation in site/. Warnings are errors.
docs: $(VENV)/docs.stamp ## Build the documentation in site/.
	$(BIN)/mkdocs build --strict $(ARGS)

proto: $(PROTO_VENV)/stamp ## Generate the gRPC code.
	$(PROTO_VENV)/bin/python proto/generate.py $(GENERATED)

# With the pip that comes with older Pythons, the installation takes more than twice as long as with a current one.
$(VENV)/bin/python:
	$(PYTHON) -c 'import sys; sys.exit("loscar needs Python 3.10 or newer, this is " + sys.version.split()[0] if sys.version_info < (3, 10) else 0)'
	$(PYTHON) -m venv $(VENV)
	$@ -m pip install --quiet --no-compile 'pip>=26'

$(VENV)/worker.stamp: pyproject.toml constraints.txt | $(VENV)/bin/python
	$(INSTALL) --editable '.[lab]'
	touch $@

$(VENV)/test.stamp: pyproject.toml constraints.txt | $(VENV)/bin/python
	$(INSTALL) --editable '.[test]'
	touch $@ $(VENV)/worker.stamp

# Compile the tests, their imports and the Numba codecs once, while mypy runs. Otherwise all test processes would do so
# at the same time. Errors are left for the tests to report.
$(VENV)/bytecode.stamp: $(VENV)/test.stamp
	$(BIN)/python -m pytest --collect-only >/dev/null 2>&1 || true
	$(BIN)/python -c 'import gc; gc.disable(); import torch._dynamo' >/dev/null 2>&1 || true
	touch $@

$(VENV)/kernels.stamp: $(VENV)/test.stamp
	$(BIN)/python -c 'import gc; gc.disable(); import loscar_core.compression.kernels' >/dev/null 2>&1 || true
	touch $@

$(VENV)/dev.stamp: pyproject.toml constraints.txt | $(VENV)/bin/python
	$(INSTALL) --editable '.[dev]'
	touch $@ $(VENV)/test.stamp $(VENV)/worker.stamp

$(VENV)/docs.stamp: pyproject.toml constraints.txt | $(VENV)/bin/python
	$(INSTALL) --editable '.[docs]'
	touch $@

$(VENV)/fuzz.stamp: pyproject.toml constraints.txt | $(VENV)/bin/python
	$(INSTALL) --editable .
	$(INSTALL) --only-binary atheris --editable '.[fuzz]' \
		&& touch $@ || echo 'atheris cannot be installed here: fuzzing without coverage guidance' >&2

$(PROTO_VENV)/stamp: Makefile
	$(PYTHON310) -m venv $(PROTO_VENV)
	$(PROTO_VENV)/bin/python -m pip install --quiet --no-compile '$(PROTO_TOOLS)' 'setuptools<81'
	touch $@

$(WINE_VENV)/stamp: pyproject.toml constraints.txt tests/platforms/wine.sh
	tests/platforms/wine.sh --install </dev/null
	touch $@

# This environment takes several gigabytes. Ray and this PyTorch have no build for Python 3.15.
$(LIBRARIES)/stamp: pyproject.toml constraints.txt examples/libraries/requirements.txt
	$(PYTHON314) -m venv $(LIBRARIES)
	$(LIBRARIES)/bin/python -m pip install --quiet --no-compile --requirement examples/libraries/requirements.txt grain==0.2.19 --editable '.[test,ray]'
	touch $@

# So does this one, whose programs need older libraries.
$(PROGRAMS)/stamp: pyproject.toml tests/e2e/programs-requirements.txt
	$(PYTHON311) -m venv $(PROGRAMS)
	$(PROGRAMS)/bin/python -m pip install --quiet --no-compile --requirement tests/e2e/programs-requirements.txt --editable '.[test]'
	touch $@

$(OLD_TORCH)/stamp: pyproject.toml
	$(PYTHON310) -m venv --clear $(@D)
	$(@D)/bin/python -m pip install --quiet uv
	$(@D)/bin/uv pip install --quiet --python $(@D) torch==2.4.0 --editable '.[test]'
	touch $@

# pip cannot select the lowest versions.
$(OLDEST)/stamp: pyproject.toml
	$(PYTHON311) -m venv --clear $(OLDEST)
	$(OLDEST)/bin/python -m pip install --quiet uv
	$(OLDEST)/bin/uv pip install --quiet --python $(OLDEST) --resolution lowest-direct \
		--editable '.[test,lightning,huggingface,tensorboard,wandb]'
	touch $@

clean: ## Delete the virtual environments and caches.
	rm -rf $(VENV) $(PROTO_VENV) $(LIBRARIES) $(PROGRAMS) $(VENV310) $(OLDEST) $(WINE_VENV) $(OLD_TORCH) .mypy_cache .ruff_cache .pytest_cache .hypothesis dist
