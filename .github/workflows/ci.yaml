name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        target: [demo test, test-slow, test-extended, test-spark, site]
        python: ["3.14"]
        include:
          - {target: demo test PYTHON=python3.15, python: "3.15"}
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      # The runner already has Chromium, OpenSSL and Java 17.
      - name: Install Prometheus and Alertmanager
        if: matrix.target == 'test-slow' || matrix.target == 'test-extended'
        run: sudo apt-get update && sudo apt-get install -y --no-install-recommends prometheus prometheus-alertmanager
      - run: make ${{ matrix.target }}

  other-systems:
    strategy:
      fail-fast: false
      matrix:
        system: [macos-15, windows-2025]
    runs-on: ${{ matrix.system }}
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: python -m pip install --constraint constraints.txt .
      - run: python -P tests/support/portable_commands.py

  e2e:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: helm/kind-action@v1
        with:
          cluster_name: kind
          config: tests/e2e/kind.yaml
          version: v0.30.0
          node_image: kindest/node:v1.34.0
      - run: sudo apt-get update && sudo apt-get install --yes --no-install-recommends prometheus
      - run: make e2e
        env:
          COLOCATION_DISPOSABLE_CLUSTER: "1"

  cluster:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: mamba-org/setup-micromamba@v2
      - run: sudo apt-get update && sudo apt-get install --yes --no-install-recommends prometheus
      - run: make test-cluster PYTEST_ARGS=--no-skips
