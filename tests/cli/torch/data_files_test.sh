#!/usr/bin/env bash
# Data files as people save them train to the clean file's weights.
images=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../../released/af943dd/images")
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"

# weights NAME CONFIG SETTING: trains, and leaves the weights in NAME.safetensors.
weights() {
  { "$MILLRACE" train "$2" --set "$3" --run-dir "$1" && "$MILLRACE" export "$1" "$1.safetensors"; } &> out ||
    complain "$1: $(cat out)"
}

mkdir photos
cp "$images"/*.png "$images/labels.csv" photos
{
  printf '\377\376'
  { printf 'Pets\r\n\r\n;Label;File name\r\n'; tail -n +2 photos/labels.csv | sort -r |
    awk -F, '{ printf "%d;\"%s\";%s\r\n", NR, $2, $1 }'; } | iconv -t UTF-16LE
} > photos/saved.csv
printf '[model]\nname = "mlp"\ndepth = 2\nwidth = 8\n[data]\nname = "image-folder"\npath = "photos"\nsize = 3\n[train]\nbatch = 4\n' \
  > images.toml
weights clean images.toml data.labels=labels.csv
weights saved images.toml data.labels=saved.csv
cmp -s clean.safetensors saved.safetensors || complain "a reordered spreadsheet gave other weights"

seq 100 > text.txt
gzip -k text.txt
printf '[model]\nname = "gpt"\nlayers = 1\nwidth = 16\nheads = 2\nlength = 8\n[data]\nname = "text"\nlength = 8\n[train]\nbatch = 16\n' \
  > text.toml
weights plain text.toml data.path=text.txt
weights packed text.toml data.path=text.txt.gz
cmp -s plain.safetensors packed.safetensors || complain "gzip gave other weights"
finish "data files give the clean file's run"
