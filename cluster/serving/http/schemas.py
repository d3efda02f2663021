"""OpenAPI schemas of the native requests and responses.

`request_parser` takes the allowed formats and keys from these models, but validates values with the
same checks as calls over Ray, so both give the same errors. `responses` builds its JSON directly,
which is faster, and tests check it against these models.
"""

from __future__ import annotations

from typing import Annotated, Any, Literal

from pydantic import BaseModel, ConfigDict, Field, StrictBool, StrictInt, StrictStr
from pydantic.json_schema import models_json_schema

from cluster.calls.options import JOB_NAME_PATTERN
from cluster.types import MAX_PRIORITY, MAX_STEP, Numerics, TransformName

REF_TEMPLATE = "#/components/schemas/{model}"


class StrictBody(BaseModel):
    """A JSON object in a request. Unknown keys are rejected, so that typos are not ignored."""

    model_config = ConfigDict(extra="forbid")


class TextPart(BaseModel):
    """One part of a message's content. Other keys are ignored."""

    type: Literal["text"]
    text: StrictStr


class MediaPart(BaseModel):
    """An image, video or audio. A model or judge that is to see an image needs it as a data
    URI in `image_url.url`. The service opens no path or URL."""

    type: Literal[
        "image", "image_url", "input_image",
        "video", "video_url", "input_video",
        "audio", "audio_url", "input_audio",
    ]  # fmt: skip


MessageContent = Annotated[
    StrictStr | Annotated[list[TextPart | MediaPart], Field(min_length=1)],
    Field(description="A string, or a list of parts, whose texts are joined with newlines."),
]


class ChatMessage(BaseModel):
    """One message. Chat templates that support them also render `reasoning_content`, `tool_calls`
    (which allows a null `content`), `tool_call_id` and `name`. Other keys are ignored."""

    role: Annotated[StrictStr, Field(pattern=r"\S", examples=["user"])]
    content: Annotated[MessageContent, Field(examples=["What is 2 + 2?"])]


Messages = Annotated[list[ChatMessage], Field(min_length=1)]
Prompt = Annotated[
    Messages | StrictStr, Field(description="The preceding messages. A string is one user message.")
]


class ItemWithFields(StrictBody):
    """An item with per-sample metadata."""

    fields: Annotated[
        dict[str, Any] | None,
        Field(
            description="Metadata for rule-based rewards and custom reward functions, such as a "
            "reference answer."
        ),
    ] = None


class GroupMember(StrictBody):
    """An item that can name its group."""

    group: Annotated[
        StrictStr | StrictInt | None,
        Field(
            description="Items of this request with equal ids form a group, within which "
            "`transforms` such as `centre` compare rewards. Items without an id form a group if "
            "they differ only in their last message, so multi-turn episodes, `text` and `ids` need "
            "one. A group reward needs an id, except for the `responses` of one item."
        ),
    ] = None


class TemplateOptions(ItemWithFields):
    """Additional inputs of the model's chat template."""

    tools: Annotated[
        list[dict[str, Any]] | None,
        Field(description="The tools that the assistant could call, in OpenAI's format."),
    ] = None
    chat_template_kwargs: Annotated[
        dict[str, Any] | None,
        Field(description="Variables of the template, such as `enable_thinking`."),
    ] = None


class Chat(TemplateOptions, GroupMember):
    """A whole conversation. The model scores its last assistant message."""

    messages: Messages


class Pair(TemplateOptions, GroupMember):
    """A prompt and the assistant's response to it."""

    prompt: Prompt
    response: StrictStr
    joined: Annotated[
        StrictBool,
        Field(
            description="Whether the trainer had both as one text, which `engine.retemplate: "
            "never` then scores."
        ),
    ] = False


class Group(TemplateOptions, GroupMember):
    """Several responses to one prompt, each with its own result. The prompt is processed once."""

    prompt: Prompt
    responses: Annotated[list[StrictStr], Field(min_length=1)]


class Templated(ItemWithFields, GroupMember):
    """Text with the chat template already applied.

    The service's `engine.bos` setting decides which BOS tokens it gets.
    """

    text: Annotated[StrictStr, Field(min_length=1)]


class Ids(ItemWithFields, GroupMember):
    """Token ids of this model's tokenizer, scored exactly as they are."""

    ids: Annotated[list[Annotated[StrictInt, Field(ge=0)]], Field(min_length=1)]


RequestItem = Chat | Pair | Group | Templated | Ids


class Transform(StrictBody):
    """A post-processing step for rewards, such as `clip` or `normalise`, with its parameters."""

    name: TransformName
    parameters: dict[str, Any] = {}


class RequestOptions(StrictBody):
    """The options of a scoring request."""

    priority: Annotated[
        StrictInt,
        Field(ge=-MAX_PRIORITY, le=MAX_PRIORITY, description="Higher priorities run first."),
    ] = 0
    deadline_s: Annotated[
        float | None,
        Field(
            gt=0, description="The timeout in seconds, capped at the service's `http.deadline_s`."
        ),
    ] = None
    transforms: Annotated[
        list[Transform | TransformName] | None,
        Field(
            description="Post-processing steps, such as `clip` or `normalise`, that turn `reward` "
            "into `transformed_reward`, in order. `centre`, `normalise` and `leave_one_out` "
            "compare the rewards within each group; see an item's `group`. Null selects the "
            "service's default, `http.transforms`."
        ),
    ] = None
    rewards: Annotated[
        list[StrictStr] | dict[str, float] | None,
        Field(
            description="If the service combines several reward components (models, rules, judges "
            "or functions), the ones to compute: a list of names, or an object from "
            "name to weight. Null selects all of them, and an empty list selects the "
            "model's raw reward."
        ),
    ] = None
    adapter: Annotated[
        StrictStr | None,
        Field(description="The name of the LoRA adapter. Null selects the base model."),
    ] = None
    step: Annotated[
        StrictInt | None,
        Field(ge=0, le=MAX_STEP, description="The training step, used to group reward statistics."),
    ] = None
    job: Annotated[
        StrictStr | None,
        Field(
            pattern=JOB_NAME_PATTERN,
            description="A name for the training job. Reward statistics are grouped by this name.",
        ),
    ] = None
    per_turn: Annotated[
        StrictBool | None,
        Field(
            description="Also return the reward after each assistant turn, in `turn_rewards`. "
            "Items must have `messages` or `prompt`, not `text` or `ids`."
        ),
    ] = None


class ScoreRequest(RequestOptions):
    """The body of `/v1/score`. Each conversation may use any of the item formats."""

    conversations: list[RequestItem]


class RankRequest(RequestOptions, TemplateOptions):
    """Responses to one prompt, to be ranked."""

    prompt: Prompt
    responses: Annotated[list[StrictStr], Field(min_length=1)]


class ResultPosition(BaseModel):
    """The position of a result in the request."""

    item: Annotated[int, Field(description="The index in the request's `conversations`.")]
    response: Annotated[
        int | None, Field(description="The index in the item's `responses`, if it has that key.")
    ] = None


class ScoredStep(BaseModel):
    """One reasoning step of a response, as scored by a process reward model."""

    reward: float
    position: Annotated[
        int,
        Field(
            description="The position, in the conversation's tokens, of the token that ends the "
            "reasoning step."
        ),
    ]
    text: Annotated[str, Field(description="The step's text, without the token that ends it.")]


class Component(BaseModel):
    """The result of one model, rule, judge or function that contributes to a combined reward."""

    value: Annotated[
        float | None,
        Field(
            description="The reward of this component before it is clipped and weighted for the "
            "total, or null if the component failed."
        ),
    ]
    source: Annotated[
        str,
        Field(
            description="The model, rule, judge or function that computed the value.",
            examples=["rule math"],
        ),
    ]
    code: Annotated[str, Field(description="The error code, or empty on success.")] = ""
    message: str = ""
    parts: Annotated[
        dict[str, float] | None,
        Field(
            description="The score that an LLM judge gave for each criterion of its rubric, by "
            "criterion name."
        ),
    ] = None


Components = Annotated[
    dict[str, Component] | None,
    Field(
        description="The value or error of each model, rule, judge or function that "
        "contributes to the reward, by component name. Only if the service "
        "combines such components."
    ),
]


SampleFault = Annotated[
    bool | None,
    Field(
        description="Whether the sample itself, and not the service, caused the error. If so, "
        "a trainer may use a substitute reward. If absent or null, treat it as "
        "true for the error codes `too_long` and `scoring_failed`, and as false "
        "for all others."
    ),
]
Kind = Annotated[
    str | None,
    Field(
        description="The cause, if clients treat it differently from others with its code.",
        examples=["timeout"],
    ),
]


class ComponentFailure(BaseModel):
    """A reward component that failed: whether the sample caused it, and its substitute."""

    sample_fault: SampleFault = None
    substitute: Annotated[
        float | None,
        Field(
            description="The substitute that the total reward used in place of the failed "
            "component, from its `if_failed` setting."
        ),
    ] = None
    kind: Kind = None


Failures = Annotated[
    dict[str, ComponentFailure] | None,
    Field(
        description="For each reward component that failed, by name: whether the sample caused "
        "the failure, and any substitute that was used."
    ),
]
ComponentSettings = Annotated[
    dict[str, str] | None,
    Field(
        description="For each component that an adapter, another application or a hosted judge "
        "computed, by name: that model's numerics mode, tokenization and reward head. For a "
        "function: the digest of its code."
    ),
]
ComponentWarnings = Annotated[
    dict[str, str] | None,
    Field(description="Why the settings of a component may not suit this sample, by its name."),
]
Unrouted = Annotated[
    list[str] | None,
    Field(
        description="The names of the reward components that were skipped for this sample. The "
        "service's `total.routes` setting chooses a sample's components by the value of one of its "
        "`fields`, such as its task. A function that returned None is listed too, and so is a "
        "reward whose `when` is not met."
    ),
]


class Scored(ResultPosition):
    """A reward, and how it was computed."""

    reward: Annotated[
        float, Field(description="The model's output, or the total of a composite reward.")
    ]
    transformed_reward: Annotated[
        float | None,
        Field(
            description="The reward after the post-processing steps in `transforms`, such as "
            "clipping or normalizing, if there are any."
        ),
    ] = None
    n_tokens: Annotated[int, Field(description="The number of tokens scored.")]
    n_bos: Annotated[
        int, Field(description="The number of BOS tokens that the input ids start with.")
    ]
    truncated: Annotated[
        bool, Field(description="Whether tokens were cut from the start to fit the length limit.")
    ]
    queue_s: Annotated[float, Field(description="Seconds spent in the queue.")]
    forward_s: Annotated[
        float, Field(description="The duration of the batch's forward pass, in seconds.")
    ]
    model: str
    revision: Annotated[str, Field(description="Revision of the weights.")]
    numerics: Numerics
    retemplated: Annotated[
        str | None,
        Field(
            description="If the input was text in another model's chat template and was parsed "
            "back into messages, the name of that template."
        ),
    ] = None
    objectives: Annotated[
        dict[str, float] | None,
        Field(description="The score of each objective, by name. Only for multi-objective models."),
    ] = None
    steps: Annotated[
        list[ScoredStep] | None,
        Field(description="The scored steps, in order. Only for process reward models."),
    ] = None
    components: Components = None
    failures: Failures = None
    unrouted: Unrouted = None
    scoring_version: Annotated[
        int,
        Field(
            description="The version of the scoring logic. It increases when a release changes "
            "the reward of any input."
        ),
    ] = 1
    turn_rewards: Annotated[
        list[float] | None,
        Field(description="The model's reward after each assistant turn. Only with `per_turn`."),
    ] = None
    encoder: Annotated[
        str | None, Field(description="The fingerprint of the tokenizer and chat template.")
    ] = None
    head_settings: Annotated[
        str | None, Field(description="The `head`, `label` and `activation` that applied, if set.")
    ] = None
    component_settings: ComponentSettings = None
    component_warnings: ComponentWarnings = None


class ErrorDetail(BaseModel):
    """The cause of a failure, and how to fix it."""

    code: Annotated[str, Field(description="The error code.", examples=["too_long"])]
    message: str
    item: Annotated[
        int | None,
        Field(description="The index of the failed item, or null if the whole request failed."),
    ]
    sample_fault: SampleFault = None
    limit_was_met: Annotated[
        bool | None,
        Field(
            description="True if the sample exceeded a limit of length or time that other samples "
            "of its job have met."
        ),
    ] = None
    kind: Kind = None


class Failed(ResultPosition):
    """The result of an item that could not be scored."""

    error: ErrorDetail
    components: Components = None
    component_settings: ComponentSettings = None
    component_warnings: ComponentWarnings = None
    failures: Failures = None
    unrouted: Unrouted = None


AppliedTransforms = Annotated[
    list[Transform] | None,
    Field(
        description="The post-processing steps that produced `transformed_reward`, in order. "
        "Absent if there were none."
    ),
]
Warnings = Annotated[
    list[str] | None,
    Field(
        description="Reasons to doubt the rewards, such as conversations that are alone in their "
        "groups, or images that a model did not see. Absent if there are none."
    ),
]


class ScoreResponse(BaseModel):
    """One result per conversation, or per response of a group, in request order.

    `model` and `revision` are null if there are no results, or if they differ during a rolling
    update. Each result also has both fields.
    """

    model: str | None
    revision: str | None
    results: list[Scored | Failed]
    reward_plan: Annotated[
        str | None,
        Field(description="The `id` of `/v1/reward_plan`. Absent without composite rewards."),
    ] = None
    transforms: AppliedTransforms = None
    warnings: Warnings = None


class Tokenized(ResultPosition):
    """A tokenized conversation."""

    ids: Annotated[list[int], Field(description="Token ids, special tokens included.")]
    tokens: Annotated[list[str], Field(description="The text of each id.")]
    prompt_len: Annotated[
        int, Field(description="The number of tokens before the response, or 0 if unknown.")
    ]
    n_bos: Annotated[
        int, Field(description="The number of BOS tokens that the input ids start with.")
    ]
    truncated: Annotated[
        bool, Field(description="Whether tokens were cut from the start to fit the length limit.")
    ]


class TokenizeResponse(BaseModel):
    """One result per conversation, or per response of a group, in request order."""

    results: list[Tokenized | Failed]


class RankResponse(BaseModel):
    """The results by descending reward. Ties keep their order, and errors come last."""

    model: str | None
    revision: str | None
    ranking: list[Scored | Failed]
    transforms: AppliedTransforms = None
    warnings: Warnings = None


class ErrorResponse(BaseModel):
    """A failed request. If it failed because every item did, `results` has their errors."""

    error: ErrorDetail
    request_id: Annotated[str, Field(description="The request's id in the service's log.")]
    results: list[Failed] | None = None


class RewardPlanSettings(BaseModel):
    """The settings of a reward that combines several components, keyed as in the config file.

    Settings at their defaults are omitted, and so is the query string of an LLM judge's URL.
    Credentials in a judge's `options` are redacted.
    """

    id: Annotated[str, Field(description="A digest that changes whenever a setting changes.")]
    rewards: Annotated[
        dict[str, dict[str, Any]], Field(description="The settings of each component, by name.")
    ]
    total: Annotated[
        dict[str, Any],
        Field(description="How the named rewards are combined into one weighted total."),
    ]


class RewardPlanResponse(BaseModel):
    """The service's composite reward. `plan` is null if the service scores only with its model."""

    plan: RewardPlanSettings | None


class Health(BaseModel):
    """The response of a successful health probe."""

    status: Literal["ok", "ready"]


class Sleeping(BaseModel):
    """Whether the service is asleep or falling asleep."""

    is_sleeping: bool


SCORE_EXAMPLE: dict[str, Any] = {
    "conversations": [
        {
            "messages": [
                {"role": "user", "content": "What is 2 + 2?"},
                {"role": "assistant", "content": "2 + 2 is 4."},
            ]
        },
        {"prompt": "Name a prime.", "responses": ["7", "8"]},
    ],
    "priority": 0,
    "deadline_s": 60,
}
RANK_EXAMPLE: dict[str, Any] = {"prompt": "Name a prime.", "responses": ["8", "7"]}


def describe_request_body(model: type[BaseModel], example: dict[str, Any]) -> dict[str, Any]:
    """Return the OpenAPI `requestBody` of a route whose JSON body follows the pydantic `model`."""
    content = {"schema": {"$ref": REF_TEMPLATE.format(model=model.__name__)}, "example": example}
    return {"requestBody": {"required": True, "content": {"application/json": content}}}


def build_request_schemas() -> dict[str, Any]:
    """Return the JSON schemas of the request bodies, for the OpenAPI components."""
    _, definitions = models_json_schema(
        [(ScoreRequest, "validation"), (RankRequest, "validation")], ref_template=REF_TEMPLATE
    )
    schemas: dict[str, Any] = definitions["$defs"]
    return schemas
