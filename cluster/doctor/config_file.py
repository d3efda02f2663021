"""Checks of a Serve config file: its settings, its models, and the labels of its hosted judges."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from cluster.config import EngineConfig, WeightsConfig
from cluster.config.judges import OWN_APP, JudgeConfig
from cluster.config.loader import parse_config
from cluster.doctor.check import Check, run_check
from cluster.doctor.model import describe_shared_footprint, model_checks
from cluster.encoding.encoder import ChatEncoder
from cluster.errors import InvalidInput, RewardError
from cluster.launch.serve.serve_config import iter_reward_apps, load_config_file
from cluster.offline.plurals import format_count
from cluster.rewards.judges.defaults import apply_defaults
from cluster.rewards.judges.prompt import PromptRenderer
from cluster.rewards.judges.trial import make_trial_prompt
from cluster.rewards.plan import needs_model
from cluster.runtime.names import REPLICA
from cluster.serving.replica.loaded import apply_weights_config
from cluster.serving.rewards.hosted_judge import build_token_functions, place_labels, to_input
from cluster.serving.rewards.judge_labels import (
    LOW_LABEL_MASS,
    describe_low_mass,
    find_misplaced_verdict,
)


def config_checks(path: Path) -> Iterator[Check]:
    """Check the file, each application's model, and each hosted judge that has labels."""
    check = run_check("config file", lambda: _describe_file(path))
    yield check
    if check.state == "problem":
        return
    apps = list(iter_reward_apps(load_config_file(path)))
    engines = {}
    for app, config in apps:
        if needs_model(config):
            blocks = {block.name: block.model_dump(exclude_unset=True) for block in app.deployments}
            weights = parse_config(WeightsConfig, blocks.get(REPLICA, {}).get("user_config") or {})
            engine = apply_weights_config(config.engine, weights)
            checks = list(model_checks(engine))
            yield from (replace(each, name=f"{app.name}: {each.name}") for each in checks)
            if all(each.state != "problem" for each in checks):
                engines[app.name] = engine
                if config.replica.shared_gpus:
                    describe = partial(describe_shared_footprint, engine)
                    yield run_check(f"{app.name}: memory on each shared GPU", describe)
    for app, config in apps:
        for name, reward in config.rewards.items():
            if (judge := reward.judge) and apply_defaults(judge).labels:
                host = app.name if judge.app == OWN_APP else judge.app
                if host in engines:
                    yield _check_labels(f"{app.name}: label mass of {name}", judge, engines[host])


def _describe_file(path: Path) -> str:
    return f"valid, with {format_count(len(load_config_file(path).applications), 'application')}"


def _check_labels(name: str, judge: JudgeConfig, engine: EngineConfig) -> Check:
    from cluster.engine.verify.label_mass import measure_label_mass  # importing torch takes seconds

    encoder = ChatEncoder.load(engine)
    renderer = PromptRenderer(judge)
    judge = apply_defaults(judge)
    try:
        judge, tokens = place_labels(judge, renderer, encoder)
        prompt = make_trial_prompt(judge, build_token_functions(encoder, renderer))
        judge_input: Any = to_input(judge, renderer, prompt)
        ids = encoder.encode(judge_input).input_ids
    except InvalidInput as error:
        return Check(name, "note", f"not measured, because the test chat is not enough: {error}")
    except RewardError as error:
        return Check(name, "problem", str(error))
    found = measure_label_mass(engine, ids, tokens)
    if misplaced := find_misplaced_verdict(judge, *found):
        return Check(name, "problem", str(misplaced))
    if found.mass < LOW_LABEL_MASS:
        return Check(name, "note", describe_low_mass(judge, found.mass, found.top_token))
    share = f"{found.mass:.2f} of the next token's probability"
    return Check(name, "ok", f"{', '.join(judge.labels or ())} get {share} on a test chat")
