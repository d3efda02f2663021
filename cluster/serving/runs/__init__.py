"""Reward statistics: the history of each training job, and its recorded samples.

It runs beside `scoring`, in client actors and the Ingress, and in one Batcher. Commands use it to
read recordings. It may import the packages below it in the docstring of `cluster.serving`.

1. A caller states its job, attempt, step and phase (`Position` in `cluster.calls.options`).
2. Beside the client, `reporter` collects finished calls, and `measure` sums them by position.
3. In one batcher, `tracker` decides where each sum belongs, and `history` holds it.
4. `monitor` passes the histories on to `recording` and `store`; `summary` and `views` show them.

`migration` converts what earlier releases stored, so the other modules know only the current form.
`arrivals` measures the calls in flight for the autoscaler. It divides bursts as `tracker` does.
"""
