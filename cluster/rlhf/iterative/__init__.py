"""The generate, score and train loop that RAFT and iterative DPO share.

It runs in the command's process and in the child processes of its stages. It is in the layer
`rlhf`, and may import the layers below that; see `cluster`.
"""
