# Runs .ci/run --full, builds the wheels, and runs the everyday tests on Linux.
# On macOS and Windows, it runs the same lists of tests as
# scripts/suites/macos and scripts/suites/windows.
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
  checks:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # these steps run the code of releases
          persist-credentials: false
      - run: .ci/run --full
      - run: .ci/run stored-data

  tests:
    strategy:
      fail-fast: false
      matrix:
        include:
          - system: ubuntu-24.04
            install: ". --group test"
            tests: "-m 'not long and not slow and not containers and not engines'"
          - system: macos-15
            install: ". --group test"
            tests: "@tests/support/macos.txt"
          - system: windows-2025
            install: ". -r tests/support/windows-packages.txt"
            tests: "@tests/support/windows.txt"
    runs-on: ${{ matrix.system }}
    timeout-minutes: 45
    defaults:
      run:
        shell: bash
    steps:
      - run: git config --global core.autocrlf false # tests compare the bytes of samples
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # some tests run the code of releases
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: python -m pip install 'pip>=25.1' # for --group
      - run: python -m pip install --constraint requirements-dev.txt --editable ${{ matrix.install }}
      - run: python -c "import map_reduce._kernel" # an installation goes on without it
      - run: python -m pytest -q -rfE -n logical --disable-warnings ${{ matrix.tests }}

  wheels: # pyproject.toml has the settings
    strategy:
      fail-fast: false
      matrix:
        system: [ubuntu-24.04, ubuntu-24.04-arm, macos-15-intel, macos-15, windows-2025, windows-11-arm]
    runs-on: ${{ matrix.system }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.13"
      - run: python -m pip install "cibuildwheel~=4.4"
      - run: python -m cibuildwheel --output-dir dist
      - uses: actions/upload-artifact@v6
        with:
          name: wheels-${{ matrix.system }}
          path: dist/*.whl
          if-no-files-found: error
