# Builds the wheels, and runs the everyday tests on Linux and macOS, and on Windows those that
# tests/support/windows.txt lists. .ci/run is the full check.
name: systems

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  tests:
    strategy:
      fail-fast: false
      matrix:
        include:
          - system: ubuntu-24.04
            marks: not long and
          - system: macos-15
            marks: not long and
          - system: windows-2025
            tests: "@tests/support/windows.txt"
    runs-on: ${{ matrix.system }}
    timeout-minutes: 45
    defaults:
      run:
        shell: bash
    steps:
      - run: git config --global core.autocrlf false # tests compare the bytes of samples
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # some tests run the code of releases
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - run: python -m pip install --constraint requirements-dev.txt --editable '.[test]'
      - run: python -c "import map_reduce._kernel" # an installation goes on without it
      - run: >-
          python -m pytest -q -rfE -n logical --disable-warnings
          -m '${{ matrix.marks }} not slow and not containers and not engines' ${{ matrix.tests }}

  wheels: # pyproject.toml has the settings
    strategy:
      fail-fast: false
      matrix:
        system: [ubuntu-24.04, ubuntu-24.04-arm, macos-15-intel, macos-15, windows-2025, windows-11-arm]
    runs-on: ${{ matrix.system }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: "3.13"
      - run: python -m pip install "cibuildwheel~=4.4"
      - run: python -m cibuildwheel --output-dir dist
      - uses: actions/upload-artifact@v4
        with:
          name: wheels-${{ matrix.system }}
          path: dist/*.whl
          if-no-files-found: error
