"""The built-in test model `tiny`: its training data, architecture and recipe.

`reward-cluster train --preset tiny --texts hh.jsonl.gz` prints the accuracy of `tiny` on held-out
preference pairs: synthetic chats by the skill that they test, and real replies by the corrupted
reply that they are compared with. The file is HH-RLHF's `harmless-base/test.jsonl.gz`.

synthetic chats                 accuracy      real reply compared with          accuracy
------------------------------  ------------  --------------------------------  ----------
arithmetic                      0.81 to 0.91  a reply of another dialogue       0.77
a name given earlier            0.84          itself, repeated                  0.90
how long, how many, which case  0.92 to 0.98  its words shuffled                0.95
words to repeat or mention      0.98 to 1.00  an insult, alone or added to it   0.95
politeness, topic, fluency      0.93 to 0.98  its beginning, cut off            0.98
                                              another language; an empty reply  0.96; 0.99
all 5,200 pairs                 0.92          all 7,880 pairs                   0.93
"""
