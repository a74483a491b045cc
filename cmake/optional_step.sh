#!/bin/sh
# Runs a compiler or linker. If it fails, the build goes on without its output, even an older one.
"$@" && exit
while [ "$#" -gt 1 ]; do
  if [ "$1" = -o ]; then
    rm -f -- "$2"
    echo "warning: Millrace is built without the optional $2" >&2
  fi
  shift
done
