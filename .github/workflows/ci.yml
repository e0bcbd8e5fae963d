# All checks are in .ci/run, which also runs on any Debian machine.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:
    inputs:
      all:
        description: Run every check that CI otherwise takes in rotation
        type: boolean

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event.pull_request.number || github.run_id }}
  cancel-in-progress: true

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.all && 240 || 60 }}
    container:
      # .ci/run installs Debian's packages as root. This image has git and the Python of .python-version.
      image: python:3.14-bookworm
      # The tests create namespaces and mounts, and expect killed processes to be reaped.
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
        with:
          # The compatibility checks take the last release from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      # `make newest` gets its Python from micromamba.
      - uses: mamba-org/setup-micromamba@v2
      - name: Let root use the runner's checkout
        run: git config --system --add safe.directory '*'
      - run: .ci/run ${{ inputs.all && '--all' || '' }}
