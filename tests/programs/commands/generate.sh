#!/bin/sh
# Write a script and run it.
set -eu
printf '#!/bin/sh\necho done\n' > step.sh
chmod +x step.sh
./step.sh > results/step.txt
