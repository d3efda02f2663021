# The service and its CLI in a container, for KubeRay or for standalone use:
#   docker build --file ops/Dockerfile --tag reward-cluster:0.14.0 .
# It has the extra `rewards`. For other extras of pyproject.toml, add:
#   --build-arg EXTRAS=quantized,train
# To build on the official Ray image, for pods that need its tools, add:
#   --build-arg BASE=rayproject/ray:2.61.0-py312
# torch includes its CUDA libraries. The host needs only NVIDIA's driver and container toolkit.
ARG BASE=python:3.12-slim
FROM ${BASE}
ARG TORCH_SPEC=torch==2.13.0

USER root
# Triton and torch.compile call a C and a C++ compiler at run time.
RUN apt-get update \
 && apt-get install --yes --no-install-recommends g++ \
 && rm -rf /var/lib/apt/lists/*
# GKE mounts the NVIDIA driver here and does not add it to the search paths.
ENV LD_LIBRARY_PATH=/usr/local/nvidia/lib64${LD_LIBRARY_PATH:+:${LD_LIBRARY_PATH}} \
    PATH=${PATH}:/usr/local/nvidia/bin

WORKDIR /opt/reward-cluster
COPY pyproject.toml LICENSE ./
COPY ops/constraints.txt ops/
ARG EXTRAS=
# pip only warns about an unknown extra.
RUN python -c 'import sys, tomllib; \
known = tomllib.load(open("pyproject.toml", "rb"))["project"]["optional-dependencies"]; \
unknown = sorted(set(sys.argv[1].replace(",", " ").split()) - set(known)); \
sys.exit(f"EXTRAS has {unknown}; choose from {list(known)}" if unknown else 0)' "${EXTRAS}"
# An empty package brings in the dependencies, so that an edit of the code keeps this layer.
# A trainer's image keeps its ANTLR: Hydra needs 4.9, and math-verify accepts that.
RUN sed --in-place '/^antlr4-python3-runtime==/d' ops/constraints.txt \
 && mkdir -p cluster && echo '__version__ = "0"' >cluster/__init__.py && touch README.md \
 && python -m pip install --no-cache-dir --constraint ops/constraints.txt "${TORCH_SPEC}" ".[rewards${EXTRAS:+,$EXTRAS}]" \
 && { id -u 1000 >/dev/null 2>&1 || useradd --create-home --uid 1000 ray; } \
 && install --directory --owner 1000 /models
COPY README.md serve_config.yaml ./
COPY cluster cluster
RUN python -m pip install --no-cache-dir --no-deps --force-reinstall .
ENV HF_HOME=/models RAY_USAGE_STATS_ENABLED=0 RAY_USAGE_STATS_REPORT_URL=none:
# Ray's periodic statistics would be most of the logs.
# Do not turn the statistics off with -1: the GCS of Ray 2.61 then prints them without a pause.
ENV RAY_event_stats_print_interval_ms=3600000
USER 1000
# Without this file, Ray's head queries cloud metadata addresses even with usage reporting off.
RUN echo '{}' >~/ray_bootstrap_config.yaml
EXPOSE 8000
CMD ["reward-cluster", "serve", "serve_config.yaml"]
