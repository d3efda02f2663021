"""verl's tool loop, with an earlier output and with an image in the prompt that rewards get."""

from PIL import Image
from verl.experimental.agent_loop.tool_agent_loop import ToolAgentLoop


class TwoOutputs(ToolAgentLoop):
    async def run(self, sampling_params, **row):
        [question] = row["raw_prompt"]
        text = question.setdefault("text", question["content"])
        plain = {"raw_prompt": [{"role": "user", "content": text}]}  # The toy policy reads text.
        outputs = [await ToolAgentLoop.run(self, sampling_params, **row | plain) for _ in range(2)]
        image = {"type": "image", "image": Image.new("RGB", (8, 8), "red")}
        question["content"] = [image, {"type": "text", "text": text}]
        return outputs
