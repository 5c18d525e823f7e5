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
      image: debian:12
      options: --init --privileged # the tests make network namespaces
    steps:
      - run: apt-get update && apt-get install -y ca-certificates git python3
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
      - run: docker version # without an engine, the tests would be skipped
      - run: python3 -m venv build/venv && build/venv/bin/pip install pytest pytest-timeout
      # These tests build gradfold in containers, so they need no C build from conftest.py.
      - run: build/venv/bin/pytest --noconftest -m "" tests/deploy/test_docker.py

  packages:
    if: github.ref_type == 'tag'
    runs-on: ubuntu-24.04
    container: debian:12
    steps:
      - run: apt-get update && apt-get install -y ca-certificates git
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
