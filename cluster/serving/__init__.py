"""The reward service: the code that runs in its processes on Ray Serve.

`app.py` builds the application, `config_checks.py` checks its settings, and `protocol.py`,
`stamp.py` and `polled_parts.py` define the messages between its processes. `arithmetic.py` says
which replicas round alike. To follow a call, start with the docstring of `scoring/__init__.py`.

| package       | job                                    | runs in                          |
|---------------|----------------------------------------|----------------------------------|
| `http`        | routes, API keys and limits            | the Ingress                      |
| `actor`       | a client actor's access to the service | client actors                    |
| `rewards`     | rules, functions and judges            | the `Rewards` deployment         |
| `replica`     | the model on a device                  | each Replica                     |
| `scoring`     | tokenizes a call and collects results  | client actors and the Ingress    |
| `status`      | collects and shows the status          | the Ingress, actors and commands |
| `batching`    | queues, batches and retries            | the Batcher                      |
| `telemetry`   | metrics and logs                       | all of these processes           |
| `runs`        | the history of each training job       | beside `scoring`, and a Batcher  |
| `state`       | what the processes share through Ray   | all of these processes           |
| `autoscaling` | the number of replicas                 | Serve's controller               |

Each of these packages imports only those in the rows below it. All may import `client` and the
layers below it, but not `launch` or `integrations`. They use torch and Transformers only through
`engine`.
"""
