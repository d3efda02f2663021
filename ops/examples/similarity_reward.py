"""A batched reward: the similarity of a response to the row's field `reference`.

It needs `pip install sentence-transformers`. Put this file in the job's folder, or on the service's
PYTHONPATH. Without a GPU, leave out `gpus`:

    rewards:
      similar:
        call: 'similarity_reward:Similarity'
        kwargs: {model: sentence-transformers/all-MiniLM-L6-v2}
        batch: 256
        gpus: 0.25
        timeout_s: 60
"""

from typing import Any

from sentence_transformers import SentenceTransformer


class Similarity:
    def __init__(self, model: str) -> None:
        self.model = SentenceTransformer(model)  # It uses the GPU, if the process has one.
        self.device = self.model.device

    def __call__(self, response: list[str], reference: list[str]) -> Any:
        return self.model.similarity_pairwise(self.embed(response), self.embed(reference))

    def embed(self, texts: list[str]) -> Any:
        rows = {text: i for i, text in enumerate(dict.fromkeys(texts))}  # References repeat.
        embeddings = self.model.encode(list(rows), batch_size=len(rows), convert_to_tensor=True)
        return embeddings[[rows[text] for text in texts]]

    def sleep(self) -> None:
        self.model.to("cpu")

    def wake(self) -> None:
        self.model.to(self.device)
