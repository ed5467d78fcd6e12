#!/bin/sh
# Finds the period of the logistic map over a grid of growth rates and starting points.
set -eu
cat > logistic.py << 'P'
import json, sys
r, x = map(float, sys.argv[1:])
orbit = [x := r * x * (1 - x) for _ in range(10_000)]
period = next((p for p in range(1, 65) if abs(orbit[-1] - orbit[-1 - p]) < 1e-9), None)
# A JSON object on the last line becomes columns of the result table.
print(json.dumps({"period": period, "mean": sum(orbit[-1024:]) / 1024}))
P
forge run --each r=2.8,3.2,3.5,3.55,3.83,3.9 --each x0=0.2,0.7 --input logistic.py -o csv \
    -- python3 logistic.py {r} {x0} > periods.csv
python3 -c 'import csv
for row in csv.DictReader(open("periods.csv")): print(row["r"], row["x0"], row["period"] or "chaotic", sep=",")'
