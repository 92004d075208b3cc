"""Post an AdmissionReview to the webhook, and print the JSON patch of its response: call.py URL FILE."""

import base64
import json
import sys
from pathlib import Path

import httpx
import yaml
from tenacity import Retrying, stop_after_delay, wait_fixed

url, file = sys.argv[1:]
with httpx.Client(base_url=url, trust_env=False) as client:
    for attempt in Retrying(stop=stop_after_delay(60), wait=wait_fixed(0.5), reraise=True):
        with attempt:
            client.get("/readyz").raise_for_status()
    review = client.post("/mutate", json=json.loads(Path(file).read_text())).raise_for_status().json()

patch = base64.b64decode(review["response"].get("patch", ""))
print(yaml.safe_dump(json.loads(patch), default_flow_style=None) if patch else "The pod was not changed.")
