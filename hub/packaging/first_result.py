import forge_hub
import matplotlib.pyplot as plt

def logistic(rate, x=0.4):
    return [x := rate * x * (1 - x) for _ in range(500)][-50:]

rates = [2.8 + 0.012 * step for step in range(100)]
with forge_hub.local() as hub:
    plt.plot(rates, hub.map(logistic, rates), "k.", markersize=1)
plt.savefig("first_result.png")
