#!/bin/sh
# Sums the first 400 squares in two steps. The partial sums never pass through this machine.
set -eu
cat > part.py << 'P'
import sys
first = int(sys.argv[1]) * 100 + 1
with open(sys.argv[2], "w") as file:
    print(sum(n * n for n in range(first, first + 100)), file=file)
P
parts=$(forge run --each part=0..3 --input part.py --output 'sum-{part}.txt' --detach -o id \
    -- python3 part.py {part} sum-{part}.txt)
forge run --after "$parts=parts" -- sh -c 'cat parts/sum-*.txt | awk "{ total += \$1 } END { print total }"'
