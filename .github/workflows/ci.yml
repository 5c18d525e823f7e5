# Runs the tests for every change. For a tag, also builds the wheels, the Debian packages and the
# image, and attaches them to a draft of the release.
name: CI
on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    container:
      image: python:3.14-bookworm
      options: --init --privileged # the tests make network namespaces
    steps:
      - uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-root-path: /opt/conda
          environment-name: tools
          create-args: gcc_impl_linux-64=16 gxx_impl_linux-64=16 python=3.15
          init-shell: none
      - name: Use GCC 16 and CMake 4.4 with Debian's libraries, and Python 3.15 beside 3.14
        working-directory: /usr/local/bin
        run: |
          pip install 'cmake==4.4.*'
          ln -s /opt/conda/envs/tools/bin/python3.15 .
          for name in cc gcc c++ g++; do
            printf '#!/bin/sh\nexec %s --sysroot=/ "$@"\n' \
              "/opt/conda/envs/tools/bin/x86_64-conda-linux-gnu-$name" >"$name"
            chmod +x "$name"
          done
      - uses: actions/checkout@v4
      - run: git config --global --add safe.directory "$PWD"
      - run: .ci/run
      - if: always()
        uses: actions/upload-artifact@v4
        with: {name: reports, path: build/reports}

  docker:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v6
        with: {python-version-file: .python-version}
      - run: docker version # without an engine, the tests would be skipped
      - run: python3 -m venv build/venv && build/venv/bin/pip install pytest pytest-timeout
      # These tests build gradfold in containers, so they need no C build from conftest.py.
      - run: build/venv/bin/pytest --noconftest -m "" tests/deploy/test_docker.py

  packages:
    if: github.ref_type == 'tag'
    runs-on: ubuntu-24.04
    container: python:3.14-bookworm # deploy/install-deps adds Clang and CMake
    steps:
      - uses: actions/checkout@v4
      - run: git config --global --add safe.directory "$PWD"
      - name: Check that the tag is the version
        run: grep -Fx "VERSION = \"${GITHUB_REF_NAME#v}\"" client/python/gradfold/_version.py
      - run: deploy/install-deps --package --wheels
      - run: deploy/packaging/wheels && tests/deploy/wheels_test.py Files Machines
      - run: cmake --preset deb && cmake --build --preset deb
      - run: mkdir files
      - run: cp build/wheels/*.whl build/wheels/sources/* build/deb/packages/*.deb files
      - uses: actions/upload-artifact@v4
        with: {name: files-packages, path: files}

  image:
    if: github.ref_type == 'tag'
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - run: docker build -f deploy/Dockerfile -t "gradfoldd:${GITHUB_REF_NAME#v}" .
      - run: docker save -o "gradfoldd-image-${GITHUB_REF_NAME#v}.tar" gradfoldd
      - uses: actions/upload-artifact@v4
        with: {name: files-image, path: gradfoldd-image-*.tar}

  release:
    needs: [test, docker, packages, image]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with: {pattern: files-*, merge-multiple: true, path: files}
      - run: gh release create "$GITHUB_REF_NAME" --draft --notes "docs/changelog.md" files/*
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
