"""Write many small results."""

from pathlib import Path

for i in range(120):
    p = Path(f"sweep/a={i % 6}/{i}.txt")
    p.parent.mkdir(parents=True, exist_ok=True)
    p.write_text(str(i * i))
