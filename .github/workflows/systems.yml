# Runs .ci/run --full, and the everyday tests on Linux.
# On macOS and Windows, it runs the same lists of tests as
# scripts/suites/macos and scripts/suites/windows. It also builds and tests the packages, and
# attaches them to the release of a tag.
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

  linux-packages:
    strategy:
      fail-fast: false
      matrix:
        system: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.system }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: |
            3.10
            3.11
            3.12
            3.13
            3.14
            3.15
      - run: scripts/wheels --repository "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY"
      - uses: actions/upload-artifact@v6
        with:
          name: manylinux-${{ matrix.system }}
          path: dist/*.whl
          if-no-files-found: error
      - uses: actions/upload-artifact@v6
        if: matrix.system == 'ubuntu-24.04'
        with:
          name: source
          path: dist/*.tar.gz
          if-no-files-found: error

  other-wheels: # for musl, macOS and Windows; pyproject.toml has the settings
    needs: linux-packages
    strategy:
      fail-fast: false
      matrix:
        system: [ubuntu-24.04, ubuntu-24.04-arm, macos-15-intel, macos-15, windows-2025, windows-11-arm]
    runs-on: ${{ matrix.system }}
    timeout-minutes: 60
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: source
      - uses: actions/setup-python@v6
        with:
          python-version: "3.13"
      - run: python -m pip install "cibuildwheel~=4.4"
      - run: python -m cibuildwheel --output-dir dist ./*.tar.gz
      - uses: actions/upload-artifact@v6
        with:
          name: wheels-${{ matrix.system }}
          path: dist/*.whl
          if-no-files-found: error

  release:
    if: github.event_name == 'push' && github.ref_type == 'tag'
    needs: [checks, tests, linux-packages, other-wheels]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
    steps:
      - uses: actions/download-artifact@v7
        with:
          path: dist
          merge-multiple: true
      - name: Check that the tag names the packages' version
        run: ls "dist/map_reduce-${GITHUB_REF_NAME#v}.tar.gz"
      - name: Attach the packages to the release
        run: |
          if gh release view "$GITHUB_REF_NAME" >/dev/null; then
            gh release upload "$GITHUB_REF_NAME" dist/* --clobber
          else
            changelog=$GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/CHANGELOG.md
            gh release create "$GITHUB_REF_NAME" dist/* --verify-tag --notes "See the [changelog]($changelog)."
          fi
