# Needs Python >= 3.11, git and make; everything else goes into VENV.
PYTHON ?= python3
VENV ?= .venv
BIN := $(VENV)/bin

.PHONY: clients console demo deploy docs test test-lowest lint types determinism check soak soak-faults soak-cluster clean

# Installs and runs the main job: three nodes, import, owner killed, export elsewhere, bytes compared.
demo: $(VENV)/.installed
	$(BIN)/gossipcache demo

# Installs and passes the tests, a process for each processor.
test: $(VENV)/.installed-dev
	$(BIN)/python -m pytest -n auto --dist worksteal

# Runs the tests with the lowest version of each dependency that pyproject.toml allows, in an environment
# of its own. To run only some: make test-lowest PYTEST_ARGS=tests/net
LOWEST := $(VENV)-lowest
PYTEST_ARGS ?= -n auto --dist worksteal
test-lowest: $(LOWEST)/.installed
	$(LOWEST)/bin/python -m pytest $(PYTEST_ARGS)

# Starts from an empty environment, because uv would keep a newer version that is already installed.
$(LOWEST)/.installed: pyproject.toml
	$(PYTHON) -m venv --clear $(LOWEST)
	$(LOWEST)/bin/python -m pip install --quiet --disable-pip-version-check uv
	$(LOWEST)/bin/uv pip install --quiet --python $(LOWEST)/bin/python --compile-bytecode \
		--resolution lowest-direct -e '.[test]'
	touch $@

# Installs the real clients of the gateways into VENV, and runs them. micromamba brings those that are no
# Python packages; without it, those of the machine are used, and missing ones skipped. A few always come
# from the machine. On Debian: apt install containerd curl docker.io gcc
clients: $(VENV)/.installed-clients
	PATH="$(abspath $(BIN)):$(abspath $(VENV))/clients/bin:$$PATH" \
	$(BIN)/python -m pytest -r s tests/gateway/clients.py

$(VENV)/.installed-clients: $(VENV)/.installed-dev
	$(BIN)/python -m pip install --quiet --disable-pip-version-check huggingface_hub pyarrow s3fs
	# pip would look for a boto3 that fits for a long time.
	$(BIN)/python -m pip install --quiet --disable-pip-version-check \
		"boto3==$$($(BIN)/python -c 'import botocore; print(botocore.__version__)')"
	! command -v micromamba || micromamba create --quiet --yes --prefix $(VENV)/clients \
		--channel conda-forge awscli bazel=7 buildah ccache podman rclone skopeo
	touch $@

# Uses the console in a real browser, and makes docs/images. On Debian: apt install chromium
console: $(VENV)/.installed-dev
	$(BIN)/python -m pytest -r s tests/daemon/console.py

# Checks the files in deploy/. Needs helm, and systemd-analyze of Debian's systemd. With etcd,
# kube-apiserver and kubectl, a real Kubernetes judges the chart.
deploy: $(VENV)/.installed-dev
	helm lint deploy/helm/gossipcache
	$(BIN)/python -m pip install --quiet kubernetes-validate
	mkdir -p build
	helm template gossipcache deploy/helm/gossipcache > build/kubernetes.yaml
	$(BIN)/kubernetes-validate --strict build/kubernetes.yaml
	$(BIN)/python -m pytest -r s tests/kubernetes.py tests/test_docs.py -k "kubernetes or systemd"

# Writes the documentation as a site to build/docs. A link that leads nowhere is an error.
docs: $(VENV)/.installed-dev
	$(BIN)/python -m pip install --quiet --disable-pip-version-check -e '.[docs]'
	$(BIN)/python -m sphinx -q -W --keep-going docs build/docs

lint: $(VENV)/.installed-dev
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .

types: $(VENV)/.installed-dev
	$(BIN)/mypy

# Runs simulated clusters in processes of different hash seeds: one seed is one run, to the byte.
DETERMINISM := owner-death parent-death delete-storm partition-heal mass-restart weather \
	malicious-member two-replicas-killed fault-crash-loop cortex-2130-same-name-new-address \
	minutes-of-use
determinism: $(VENV)/.installed-dev
	$(BIN)/python -m sim check-determinism --seeds 1 $(DETERMINISM:%=--scenario %)

# Takes long: the tests that take minutes, every scenario with each of SEEDS, and the fault checker.
SEEDS ?= 1..10
soak: $(VENV)/.installed-dev
	$(BIN)/python -m pytest -m soak
	$(BIN)/python -m sim swarm --seeds $(SEEDS)
	$(MAKE) soak-faults

# Injects FAULTS into five real nodes in network namespaces for DURATION. Needs root.
FAULTS ?= crashes
DURATION ?= 10m
soak-faults: $(VENV)/.installed-dev
	$(BIN)/python -m tests.faults --faults $(FAULTS) --duration $(DURATION) $(if $(SEED),--seed $(SEED))

# Injects FAULTS into 30 nodes for HOURS, and also checks them for leaks. Needs root.
HOURS ?= 2
soak-cluster: $(VENV)/.installed-dev
	$(BIN)/python -m tests.faults --faults $(FAULTS) --duration $(HOURS)h --nodes 30 --rate 5 --check-leaks

# What CI runs. The tests come last, so that their summary ends the output.
check: $(VENV)/.installed-dev
	@$(MAKE) --jobs=2 --output-sync=target --keep-going lint types determinism; beside=$$?; \
	$(MAKE) test || exit 1; \
	[ $$beside = 0 ] || { echo "FAILED: lint, types or determinism; see above the tests"; exit 1; }

clean:
	rm -rf $(VENV) $(LOWEST) build

$(BIN)/python:
	$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11) and "gossipcache needs Python 3.11 or newer: make PYTHON=python3.11")'
	$(PYTHON) -m venv $(VENV)

$(VENV)/.installed: pyproject.toml | $(BIN)/python
	$(BIN)/python -m pip install --quiet --disable-pip-version-check -e .
	$(BIN)/python -m compileall -q gossipcache
	touch $@

$(VENV)/.installed-dev: pyproject.toml | $(BIN)/python
	$(BIN)/python -m pip install --quiet --disable-pip-version-check -e '.[dev]'
	$(BIN)/python -m compileall -q gossipcache
	touch $(VENV)/.installed $@
