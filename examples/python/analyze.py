"""Find the noisy neighbours in a DataFrame of windows. To read a Prometheus server instead, use `scan(url)`."""

import pandas as pd

from colocation_advisor import analyze

result = analyze(pd.read_csv("../findings/windows.csv", parse_dates=["time"]))

print(result.findings[["victim", "aggressor", "slowdown", "low", "high"]].round(2).to_string(index=False))
for action in result.plan:
    print(f"{action.rank}. {action.title}")
