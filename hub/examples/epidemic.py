"""Simulates two years of an SIR epidemic. Usage: epidemic.py R0 VACCINATED_FRACTION"""

import json
import sys

r0, vaccinated = map(float, sys.argv[1:])
at_risk = susceptible = 1 - vaccinated
infected = peak = at_risk / 10_000
for _ in range(730):
    new = r0 / 5 * susceptible * infected
    susceptible, infected = susceptible - new, infected * 0.8 + new
    peak = max(peak, infected)

attack_rate = 1 - susceptible / at_risk if at_risk else 0
# A JSON object on the last line becomes columns of the result table.
print(json.dumps({"peak": round(peak, 3), "attack_rate": round(attack_rate, 3)}))
