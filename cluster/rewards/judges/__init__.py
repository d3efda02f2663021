"""The parts of an LLM judge: prompts, tasks, verdicts and the client of an external server.

In a service, this package runs in the `Rewards` deployment. It is in the layer `rewards`, and may
import the layers below that; see `cluster`.
"""
