# The linters. `make lint` runs all of them.

include scripts/environments.mk

# Warnings are errors only with this compiler version, because newer ones have new warnings.
CLIPPY_FLAGS = $(if $(findstring cargo 1.95.,$(shell PATH="$(PATH)" cargo --version 2>/dev/null)),-- -D warnings)

.PHONY: lint lint-rust lint-python lint-dependencies
lint: lint-rust lint-python lint-dependencies

# Cargo locks its target folder. With a folder of their own, the linters can run beside a build or the tests.
LINT_FLAGS := $(CARGO_FLAGS) --target-dir "$(CARGO_TARGET_DIR)/lint"

# Linters link nothing, so they need no RocksDB (see .cargo/config.toml).
lint-rust: export ROCKSDB_LIB_DIR := /not-linked
lint-rust:
	@scripts/setup.sh lint
	python3 -m doctest scripts/lint/import_cycles.py
	python3 scripts/lint/style.py
	scripts/lint/product_features.sh
	tests/release/record/check_unchanged.sh
	cargo fmt --all --check
	cargo clippy $(LINT_FLAGS) --all-targets --features hearth-chaos/scale $(CLIPPY_FLAGS)
	cargo clippy $(LINT_FLAGS) --features hearth-router/shuttle --test interleavings --test '*_planted_bugs' $(CLIPPY_FLAGS)
	RUSTDOCFLAGS="-D warnings" cargo doc $(LINT_FLAGS) --workspace --no-deps --exclude hearth-python
	for crate in proto server/store; do \
		cargo check $(CARGO_FLAGS) --manifest-path $$crate/fuzz/Cargo.toml --target-dir "$(CARGO_TARGET_DIR)/fuzz" || exit 1; \
	done

lint-python: python-environment
	"$(PYTHON_DIR)/venv/bin/ruff" check --no-cache
	"$(PYTHON_DIR)/venv/bin/ruff" format --no-cache --check
	cd python && "$(PYTHON_DIR)/venv/bin/mypy" --cache-dir "$(PYTHON_DIR)/mypy"
	cd python && "$(PYTHON_DIR)/venv/bin/mypy" --cache-dir "$(PYTHON_DIR)/mypy" mount/sitecustomize.py

lint-dependencies: setup
	scripts/lint/cargo_deny.sh "$(CACHE_DIR)/cargo-deny" --locked check bans licenses sources
