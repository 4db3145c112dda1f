# The directories and flags that all makefiles share. Each makefile runs in the root of the repository.

# Builds and tools are kept outside the clone.
CACHE_DIR := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/hearth
export CARGO_TARGET_DIR ?= $(CACHE_DIR)/target
# Only once, also if make runs make: pyo3 is compiled again whenever PATH changes.
ifneq ($(firstword $(subst :, ,$(PATH))),$(HOME)/.cargo/bin)
export PATH := $(HOME)/.cargo/bin:$(PATH)
endif

JOBS ?= 2
# The architecture of `make dist` and `make gpu-bundle`.
ARCH := $(shell uname -m)
CARGO_FLAGS := --locked -j$(JOBS)
CARGO_TEST := scripts/cargo_test.sh $(CARGO_FLAGS)
# `make demo` and the tests use the dev profile, and `make build` the release profile (see Cargo.toml).
DEBUG_DIR := $(CARGO_TARGET_DIR)/debug
RELEASE_DIR := $(CARGO_TARGET_DIR)/release
# Folder for the wheel, and for the tools that build, check and test the Python package.
PYTHON_DIR := $(CACHE_DIR)/python
# The PYTHONPATH of tests and benchmarks: the package `hearth` in the folder of a build, and `hearth_testkit`.
python_path = $(1)/python:$(CURDIR)/testkit/python
# Folder for the tools that build the artifacts of a release.
DIST_DIR := $(CACHE_DIR)/dist
