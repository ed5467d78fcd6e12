#!/bin/sh
# Counts the words of every text file in a folder, with one task per file.
set -eu
folder=${1:-}
if [ -z "$folder" ]; then
    folder=texts
    mkdir -p texts
    echo "Call me Ishmael" > texts/melville.txt
    echo "Marley was dead, alas" > texts/dickens.txt
    echo "Stately, plump" > texts/joyce.txt
fi
# File names reach the shell as arguments, so that it never interprets them.
forge run --each "text=@$folder/*.txt" --output '{text.stem}.count' --save counts \
    -- sh -c 'wc -w < "$1" > "$2"' sh {text} {text.stem}.count
awk '{ total += $1 } END { print total, "words" }' counts/*.count
