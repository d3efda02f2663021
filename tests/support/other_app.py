"""A Serve application that is no reward service."""

from ray import serve

app = serve.deployment(name="Shop", ray_actor_options={"num_cpus": 0})(lambda _: "open").bind()
