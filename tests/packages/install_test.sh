#!/usr/bin/env bash
# Millrace installed outside the checkout, by CMake and from a git URL. tests/portability has the wheel.
# Each trains in one process and in two, and a user's unchanged program builds against it.
set -euo pipefail
build=$(dirname "$(dirname "$MILLRACE")")
source tests/packages/installation.sh

cmake --install "$build" --prefix "$work/prefix" > /dev/null
if find prefix -path prefix/share/doc -prune -o \( -name '*.py' -o -name '_native*' \) -print | grep .; then
  echo "cmake --install installs parts of the Python package" >&2
  exit 1
fi
try_installation cmake prefix/bin/millrace "$work/prefix"

# The last commit, built in pip's isolated environment.
python3 -m venv env
env/bin/pip install --quiet --no-compile "git+file://$root"
try_python git
try_readme
