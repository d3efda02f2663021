"""The HTTP API.

A request passes through these modules in order:

1. `proxy_errors` validates the request id, inside Serve's proxy.
2. `app` logs the request and turns unexpected errors into responses.
3. `api_keys` authenticates it.
4. `limits` limits the body size and the number of concurrent requests.
5. `request_parser` converts the body to conversations.
6. `service` passes them to the scorer.
7. `responses` renders the results, and `errors` renders failures.

`routes` defines the native routes, and `dialects` the APIs that are compatible with other servers.
`ingress` is the Serve deployment, and `row_scorer` handles its calls from Ray Data.
"""
