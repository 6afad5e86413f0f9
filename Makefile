# Every target sets up .venv by itself. It needs Python 3.11 or newer.
#
#   make demo                 design, analyze and train; results and plots go to demo/
#   make test-core            lint, and the fast tests of graphs, weights, proofs and analysis
#   make test                 lint, and the fast tests of the core, the command line and the trainer
#   make types                mypy, without the callbacks
#   make test-integrations    mypy and the other fast tests, such as callbacks, sites and the emulated GPU; installs their libraries
#   make test-all             also a second rounding, the hashes of code on each Python, the oldest dependencies, the oldest and the newest PyTorch, and the slow tests; network namespaces need root on Linux
#   make lint                 ruff and the contracts on imports
#   make docs                 the generated pages, and the site build/site/index.html
#   make bench NAME=x         tests/benchmarks/bench_x.py; NAME=list shows the names
#   make reproduce NAME=x     tests/reproductions/reproduce_x.py; NAME=list shows the names
#   make clean
#
# bench and reproduce pass TEXT=FOLDER as --text, MNIST=FOLDER as --mnist, and OPTIONS="..." unchanged.

PYTHON ?= python3
BIN := .venv/bin
export PIP_DISABLE_PIP_VERSION_CHECK = 1

.PHONY: demo test-core test test-integrations test-all lint docs bench reproduce clean

demo: .venv/demo
	$(BIN)/python -m topokit_cli.demo demo

test-core: .venv/test
	$(MAKE) -j 2 --keep-going lint core

test: .venv/test
	$(MAKE) -j 2 --keep-going lint unit

test-integrations: .venv/ready
	$(MAKE) -j 2 --keep-going all-types integrations

# Every part runs even if another fails. The last lines give each part's result and time.
test-all: .venv/ready
	@for part in test test-integrations rounding hashes floors oldest oldest-torch newest slow timed; do \
		start=$$(date +%s); \
		if $(MAKE) $$part; then result=passed; else result=FAILED; status=1; fi; \
		summary="$$summary$$part: $$result in $$(($$(date +%s) - start)) s\n"; \
	done; printf "\n$$summary"; exit $${status:-0}

lint: .venv/test
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/lint-imports --no-cache

docs: .venv/ready
	$(BIN)/python docs/generate_cli.py
	$(BIN)/python docs/generate_algorithms.py
	$(BIN)/python docs/generate_api.py
	$(BIN)/python docs/generate_gossip.py
	$(BIN)/python docs/generate_gallery.py
	$(BIN)/python docs/draw_vectors.py
	$(BIN)/zensical build --clean --strict

clean:
	rm -rf .venv .venv-floors .venv-trainer-floors .venv-oldest .venv-oldest-torch .venv-newest .venv-peers .cache build dist demo *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis

# Benchmarks and reproductions

# Only the command line sets NAME: some systems keep the host's name in an environment variable of that name.
NAME :=
script_name = $(subst -,_,$(NAME))
arguments = $(if $(MNIST),--mnist "$(MNIST)") $(if $(TEXT),--text "$(TEXT)") $(OPTIONS)

# Scripts run with one thread, except for these.
MULTITHREADED := gpu mixing network step virtual

# $(call run,PREFIX,ENVIRONMENT) runs the script that NAME selects. If there is none, it lists the scripts and fails.
run = $(if $(wildcard $(1)$(script_name).py),$(2) $(BIN)/python $(1)$(script_name).py $(arguments),$(call list,$(1)))
list = @echo "Set NAME to one of:"; for script in $(1)*.py; do \
	printf '  %-18s %s\n' "$$(echo $${script%.py} | sed 's|$(1)||' | tr _ -)" "$$(sed -n '1s/"""//gp' $$script)"; \
	done; exit 1

# Without NAME: the short benchmarks that need neither root nor data, and the slow tests of the packages.
bench: .venv/ready
ifeq ($(NAME),)
	for name in mixing virtual proofs; do $(MAKE) bench NAME=$$name MNIST= TEXT= OPTIONS= || exit; done
	$(BIN)/pytest -m slow tests/benchmarks tests/trainer tests/topokit tests/cli
else
	$(call run,tests/benchmarks/bench_,$(if $(filter $(NAME),$(MULTITHREADED)),,OMP_NUM_THREADS=1))
endif

# The tests then check the pages' tables and claims against the results.
reproduce: .venv/ready
	$(call run,tests/reproductions/reproduce_,OMP_NUM_THREADS=1)
	$(BIN)/pytest tests/reproductions

# The parts of the test commands

.PHONY: types all-types core unit integrations rounding hashes floors core-floors trainer-floors oldest oldest-torch newest slow timed

# mypy has a low priority, so that it uses the time in which tests wait. The callbacks need their libraries' types.
types: .venv/test
	nice $(BIN)/mypy --exclude /callbacks/ --no-warn-unused-configs

all-types: .venv/ready
	nice $(BIN)/mypy

# Each target prints its slowest tests, and saves the durations of all.
DURATIONS = --durations 10 --junitxml build/durations/$@.xml

# Three workers suit two cores, because many tests wait for ranks or for time to pass. More threads only slow them down.
# Bytecode is always written: without it, each worker needs five seconds to rewrite the assertions.
WORKERS ?= 3
PARALLEL = -n $(WORKERS) --dist loadfile --no-loadscope-reorder $(DURATIONS)
IN_PARALLEL = $(BIN)/pytest $(PARALLEL)
core unit integrations rounding core-floors trainer-floors oldest oldest-torch newest slow timed: export OMP_NUM_THREADS = 1
core unit integrations rounding core-floors trainer-floors oldest oldest-torch newest slow timed: export PYTHONDONTWRITEBYTECODE =
# These tests rarely wait, so a third worker would only repeat the imports.
core unit: WORKERS = 2
unit: .venv/test
	$(IN_PARALLEL) -m "not slow and not integration" --ignore-glob "*/callbacks"

CORE := analysis convergence graphs kinds matrix schedule spectral topologies weights test_designer.py test_registry.py
core: .venv/test
	$(IN_PARALLEL) -m "not (slow or integration)" $(addprefix tests/topokit/,$(CORE))

integrations: .venv/ready
	$(IN_PARALLEL) -m "not slow and integration"

slow: .venv/ready
	$(IN_PARALLEL) -m "slow and not timed"

# Tests with short time-outs run one at a time.
timed: .venv/ready
	$(BIN)/pytest $(DURATIONS) -m "slow and timed"

# Runs the tests of stored numbers again, with kernels that round differently, and alike on all x86 processors.
rounding: export MKL_CBWR = COMPATIBLE
rounding: export ATEN_CPU_CAPABILITY = default
rounding: .venv/ready
	$(BIN)/pytest $(DURATIONS) -m "not slow" tests/repository/test_released_files.py

# Tests the hashes of users' code with each Python that is installed, because bytecode differs between versions.
# It needs no packages. With PYENV_VERSION, pyenv also starts the versions that are not selected.
PYTHONS ?= python3.11 python3.12 python3.13 python3.14
hashes:
	@for python in $(PYTHONS); do \
		export PYENV_VERSION=$${python##*python}; \
		if $$python -c '' 2> /dev/null; then $$python -I tests/support/commands/hashes_of_code.py || status=1; \
		else echo "hashes: skipped $$python, which is not installed; PYTHONS takes the paths of interpreters"; fi; \
	done; exit $${status:-0}

# Runs topokit with the oldest dependencies that pyproject.toml allows. Those versions have no wheels for Python 3.13.
floors: core-floors trainer-floors

# The commands that need no PyTorch. FLOOR_PYTHON=python3.11 selects an older interpreter.
FLOOR_PYTHON ?= $(PYTHON)
core-floors trainer-floors: export PYTHONPATH = $(CURDIR):$(CURDIR)/trainer:$(CURDIR)/cli
core-floors:
	@if $(FLOOR_PYTHON) -c 'import sys; sys.exit(sys.version_info >= (3, 13))'; then \
		$(MAKE) .venv-floors/ready && .venv-floors/bin/python tests/support/commands/at_floors.py core; \
	else echo "core-floors: skipped, since they need Python 3.11 or 3.12; set FLOOR_PYTHON"; fi

# Training, with the PyTorch of .venv. Two versions of numba would overwrite each other's compiled kernels.
trainer-floors: export NUMBA_CACHE_DIR = $(CURDIR)/.venv-trainer-floors/numba
trainer-floors: .venv/demo
	@if $(BIN)/python -c 'import sys; sys.exit(sys.version_info >= (3, 13))'; then \
		$(MAKE) .venv-trainer-floors/ready && .venv-trainer-floors/bin/python tests/support/commands/at_floors.py trainer; \
	else echo "trainer-floors: skipped, since they need a .venv of Python 3.11 or 3.12"; fi

# Runs the callbacks with the oldest versions of their libraries that pyproject.toml allows.
# pytest would look in those versions for the plugins that newer ones announce.
oldest: export PYTEST_DISABLE_PLUGIN_AUTOLOAD = 1
oldest: .venv-oldest/ready
	.venv-oldest/bin/python -m pytest -p xdist -p timeout $(PARALLEL) -k "not slow or test_elastic_sites" tests/trainer/callbacks

# Runs the tests that depend most on PyTorch with the newest version that pip finds. On Linux, that takes several gigabytes.
NEAR_TORCH := $(addprefix tests/trainer/,gossip mixer ddp common/ranks common/transport common/test_torch_private.py \
	elastic/site runner/ranks runner/algorithms/test_allreduce.py runner/problems \
	runner/local/test_gradients.py runner/local/test_every_layer.py runner/local/test_batched_side_effects.py)
newest: .venv-newest/ready
	.venv-newest/bin/python -m pip install --quiet --no-compile --upgrade torch
	@if test -d $(call packages,.venv-newest)/torch; then \
		.venv-newest/bin/python -c 'import torch; print("newest: PyTorch", torch.__version__)' \
		&& .venv-newest/bin/python -m pytest $(PARALLEL) -m "not slow and not gpu" $(NEAR_TORCH); \
	else echo "newest: pip finds no newer PyTorch than the one that the other tests use"; fi

# Runs the same tests with the oldest PyTorch that pyproject.toml allows, and compiles the kernels with its Triton.
KERNELS := $(addprefix tests/trainer/common/mixing/,test_gpu_kernel.py test_int8_gpu_kernels.py)
oldest-torch: .venv-oldest-torch/ready
	.venv-oldest-torch/bin/python -m pytest $(PARALLEL) -m "not slow and not gpu" $(NEAR_TORCH) $(KERNELS)

# Environments

# Once torch is installed, its pin no longer applies, because the platform may have had only another version.
INSTALL = $(BIN)/python -m pip install --quiet
INSTALL_EXTRAS = $(INSTALL) --constraint .venv/constraints.txt --editable

# The packages of the demo. On Linux, PyPI's torch is a CUDA build of several gigabytes; see docs/install.md for a CPU build.
.venv/demo: pyproject.toml constraints.txt
	@$(PYTHON) -c 'import sys; sys.exit("topokit needs Python 3.11 or newer, this is " + sys.version.split()[0]) if sys.version_info < (3, 11) else None'
	test -x $(BIN)/python || $(PYTHON) -m venv .venv
	@echo "Installing PyTorch. On Linux, this can download several gigabytes; docs/install.md shows how to get a CPU build."
	@$(INSTALL) --constraint constraints.txt torch \
		|| echo "The PyTorch of constraints.txt could not be installed, so pip will choose another version."
	grep -Ev '^(torch|triton)==' constraints.txt > .venv/constraints.txt
	$(INSTALL_EXTRAS) ".[train,plot,sdp]"
	touch $@

.venv/test: .venv/demo
	$(INSTALL_EXTRAS) ".[test]"
	touch $@

# The additional packages for the other tests, benchmarks and documentation. A CUDA build of PyTorch pins Triton itself.
.venv/ready: .venv/test
	$(BIN)/python -m pip show torch | grep -q '^Requires:.*triton' || grep '^triton==' constraints.txt >> .venv/constraints.txt
	$(INSTALL_EXTRAS) ".[dev]"
	touch $@

.venv-floors/ready: pyproject.toml
	test -x .venv-floors/bin/python || $(FLOOR_PYTHON) -m venv .venv-floors
	.venv-floors/bin/pip install --quiet --no-compile --only-binary :all: $$($(FLOOR_PYTHON) tests/support/commands/at_floors.py --pins core)
	touch $@

# $(call overlay,FOLDER) creates an environment that takes from .venv every package that is not installed in it.
packages = "$$($(1)/bin/python -c 'import sysconfig; print(sysconfig.get_path("purelib"))')"
overlay = $(BIN)/python -m venv --clear --without-pip $(1) \
	&& printf 'import site; site.addsitedir("%s")\n' $(call packages,.venv) > $(call packages,$(1))/overlay.pth

.venv-trainer-floors/ready: .venv/demo
	$(call overlay,$(@D))
	$(@D)/bin/python -m pip install --quiet --no-compile --no-warn-conflicts --only-binary :all: \
		$$($(BIN)/python tests/support/commands/at_floors.py --pins trainer)
	touch $@

# The packages of .venv that need a newer transformers or huggingface_hub are hidden. TRL's floor is its pinned version.
.venv-oldest/ready: .venv/ready
	$(call overlay,$(@D))
	$(@D)/bin/python -m pip install --quiet --no-compile --no-warn-conflicts \
		$$($(BIN)/python tests/support/commands/at_floors.py --pins accelerate lightning peft transformers)
	echo 'import sys; sys.modules.update(trl=None, datasets=None, kernels=None)' > $(call packages,$(@D))/hidden.pth
	touch $@

.venv-oldest-torch/ready: .venv/ready
	$(call overlay,$(@D))
	$(@D)/bin/python -m pip install --quiet --no-compile --no-warn-conflicts \
		"torch==$$(sed -n 's/.*"torch>=\([0-9.]*\)".*/\1/p' pyproject.toml)"
	touch $@

.venv-newest/ready: .venv/ready
	$(call overlay,$(@D))
	touch $@
