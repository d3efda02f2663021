"""The fault injection soak test behind `reward-cluster chaos`."""

#     reward-cluster chaos --minutes 3 --min-faults 20 --min-rewards 20000
#
# Under more than 70 faults, this checked 20,152 composite rewards from 17 model revisions, and
# found none lost or wrong (2026-12-26, Intel Xeon with AVX-512, 2 cores).
