#!/usr/bin/env bash
# docs/compatibility.md is what the constraint table generates.
set -uo pipefail
if ! "$MILLRACE" list compatibility | diff docs/compatibility.md -; then
  echo "Run: millrace list compatibility > docs/compatibility.md" >&2
  exit 1
fi
