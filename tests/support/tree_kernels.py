"""Stand-ins for the Triton kernels of `tree` attention, which take the same arguments.

They compute in float64 and in plain torch, so they are much faster than Triton's interpreter. The
prefix cache's address must be readable by the host.
"""

import torch


def view_pool(address, n_slots, like_KTD):
    n_kv, _, size = like_KTD.shape
    n_bytes = n_slots * 2 * n_kv * size * like_KTD.itemsize
    storage = torch._C._construct_storage_from_data_pointer(int(address), like_KTD.device, n_bytes)
    return like_KTD.new_empty(0).set_(storage).view(n_slots, 2 * n_kv, size)


def store(key, value, slots, pools, layer, *_, **__):
    is_stored = slots >= 0
    if is_stored.any():
        pool = view_pool(pools[layer], int(slots.max()) + 1, key)
        pool[slots[is_stored]] = torch.cat([key, value]).transpose(0, 1)[is_stored]


def attend(query, key, value, out, sinks, spans, table, pools, layer, *others, **_):
    scale, cap, window = others[-3:]
    own = torch.cat([key, value]).transpose(0, 1)
    for row, depth, length, start, n_listed in spans.tolist():
        if not length:
            continue
        rows = torch.arange(n_listed, depth + length) + row - depth
        places = torch.cat([table[start : start + n_listed], rows])
        states = own[places.clamp(min=0)]
        if (slots := -1 - places[places < 0]).numel():
            states[places < 0] = view_pool(pools[layer], int(slots.max()) + 1, key)[slots]
        by_head = states.double().transpose(0, 1).repeat_interleave(len(query) // len(key), 0)
        keys, values = by_head.chunk(2)
        scores = query[:, row : row + length].double() @ keys.mT * scale
        scores = cap * (scores / cap).tanh() if cap else scores
        distance = torch.arange(depth, depth + length)[:, None] - torch.arange(len(places))
        is_hidden = (distance < 0) | (distance >= (window or len(places)))
        scores = scores.masked_fill(is_hidden, -torch.inf)
        if sinks is not None:
            scores = torch.cat([scores, sinks.double()[:, None, None].expand(-1, length, 1)], -1)
        weights = scores.softmax(-1)[..., : len(places)]
        out[row : row + length] = (weights @ values).transpose(0, 1)


KERNELS = {"attend": attend, "store": store}
