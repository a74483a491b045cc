#!/usr/bin/env bash
# The generated pages of the manual are current.
set -uo pipefail
for page in compatibility keys; do
  if ! "$MILLRACE" list "$page" | diff "docs/$page.md" -; then
    echo "Run: millrace list $page > docs/$page.md" >&2
    exit 1
  fi
done
