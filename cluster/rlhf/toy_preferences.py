"""Synthetic preferences: graded responses to generated prompts.

Each kind of task, such as addition or politeness, has a function that generates one group: a prompt
with several graded responses. A group depends only on (seed, split, kind, index), so any part of
the data can be regenerated in any order.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import combinations
from random import Random
from typing import Literal

from cluster.types import Message

# Synthetic arithmetic: right and wrong sums of small numbers.
#
# Ordered pairs of operands are held out: 3 + 8 may be held out while 8 + 3 is trained on. Two wrong
# answers are near misses, and a third is far off and has the lowest grade.

_QUESTIONS = {
    "+": ("What is {a} + {b}?", "Calculate {a} plus {b}.", "{a} + {b} = ?",
          "How much is {a} plus {b}?", "Add {b} to {a}."),
    "-": ("What is {a} - {b}?", "Calculate {a} minus {b}.", "{a} - {b} = ?",
          "How much is {a} minus {b}?", "Take {b} away from {a}."),
    "*": ("What is {a} * {b}?", "Calculate {a} times {b}.", "{a} * {b} = ?",
          "How much is {a} times {b}?", "Multiply {a} by {b}."),
}  # fmt: skip
_STORIES = {
    "+": "I have {a} {things} and get {b} more. How many {things} do I have?",
    "-": "I have {a} {things} and give away {b}. How many {things} are left?",
    "*": "I have {a} boxes with {b} {things} in each. How many {things} do I have?",
}
_THINGS = ("apples", "books", "coins", "pens", "eggs", "stamps", "cards", "stones")
_ANSWERS = ("{r}", "The answer is {r}.", "That makes {r}.", "{a} {sign} {b} = {r}",
            "{a} {sign} {b} = {r}.", "It is {a} {sign} {b} = {r}.")  # fmt: skip
_NAMES = {"+": "addition", "-": "subtraction", "*": "multiplication"}
_LONG = (10, 11, 12, 20)


def addition(rng: Random, split: Split) -> GradedGroup:
    return _group(rng, split, "+")


def subtraction(rng: Random, split: Split) -> GradedGroup:
    return _group(rng, split, "-")


def multiplication(rng: Random, split: Split) -> GradedGroup:
    return _group(rng, split, "*")


def long_multiplication(rng: Random, split: Split) -> GradedGroup:
    """Generate a question that multiplies a digit by 10, 11, 12 or 20, with graded answers."""
    return _group(rng, split, "*", long=True)


def operands(rng: Random, split: Split, sign: str, long: bool = False) -> tuple[int, int]:
    """Draw the two single-digit operands of an arithmetic question for `split` (train or held-out).

    For subtraction, a - b is never negative. With `long`, one operand has two digits.
    """
    while True:
        a = rng.choice(_LONG) if long else rng.randint(0, 9)
        b = rng.randint(0, 9)
        if long and rng.random() < 0.5:
            a, b = b, a
        if sign == "-" and a < b:
            a, b = b, a
        if split_of(f"{a} {sign} {b}") == split:
            return a, b


def _group(rng: Random, split: Split, sign: str, long: bool = False) -> GradedGroup:
    a, b = operands(rng, split, sign, long)
    question = rng.choice((*_QUESTIONS[sign], _STORIES[sign]))
    prompt = question.format(a=a, b=b, things=rng.choice(_THINGS))
    answer = rng.choice(_ANSWERS)
    right = _result(a, b, sign)
    misses = _near_misses(rng, a, b, sign) | ({a + b} - {right} if long else set())
    near = rng.sample(sorted(misses), 2)
    far = right + rng.choice([d for d in range(-60, 61) if abs(d) > 20 and right + d >= 0])
    tiers = ([right], near, [far])
    texts = ([answer.format(a=a, b=b, sign=sign, r=r) for r in tier] for tier in tiers)
    name = "long_multiplication" if long else _NAMES[sign]
    return graded(rng, name, [user(prompt)], *texts)


def _result(a: int, b: int, sign: str) -> int:
    return {"+": a + b, "-": a - b, "*": a * b}[sign]


def _near_misses(rng: Random, a: int, b: int, sign: str) -> set[int]:
    """Return plausible wrong results: off by one, two or ten, or with the digits reversed.

    Products are off by one or two times an operand instead of by one or two.
    """
    right = _result(a, b, sign)
    step = max(1, rng.choice((a, b))) if sign == "*" else 1
    near = {right + n for n in (step, -step, 2 * step, -2 * step, 10, -10)}
    near.add(int(str(right)[::-1]))
    return {wrong for wrong in near if wrong >= 0 and wrong != right}


# Vocabulary of the synthetic chats: words, names, topics, and sentences about them.
#
# A function that takes a split returns only that split's values. Invented words, made of syllables,
# force the model to compare the response with the prompt instead of memorizing a word list.


def distinct(text: str) -> tuple[str, ...]:
    """Return the unique words of `text` in order."""
    return tuple(dict.fromkeys(text.split()))


TOPICS = distinct("""
chess gardening volcanoes bicycles poetry astronomy beekeeping pottery sailing photography
dinosaurs bridges violins coffee trains glaciers penguins origami castles mountains rivers
robots history painting cooking football tennis swimming dancing knitting fishing hiking
camping running cycling skiing surfing yoga chocolate cheese bread tea honey pasta rice soup
salad wine beer apples oranges tomatoes potatoes onions carrots dogs cats horses elephants
whales dolphins sharks owls eagles butterflies spiders ants frogs snakes turtles tigers lions
bears wolves foxes rabbits mice monkeys pandas kangaroos oceans deserts forests islands lakes
rainbows thunderstorms earthquakes tornadoes comets planets stars galaxies rockets satellites
telescopes microscopes computers telephones televisions radios cameras clocks mirrors lamps
candles umbrellas bottles books newspapers libraries museums theatres schools hospitals airports
lighthouses windmills pyramids temples cathedrals gardens parks farms markets restaurants
guitars pianos drums flutes trumpets opera jazz cinema sculpture architecture mathematics
physics chemistry biology geography economics philosophy psychology grammar taxes insurance
banks elections newspapers holidays weddings birthdays dreams sleep exercise vitamins vaccines
""")

NAMES = distinct("""
Alice Bruno Clara David Elena Felix Greta Hugo Irene Jonas Karla Leon Maria Nadia Oscar Paula
Quentin Rosa Simon Tessa Ursula Victor Wanda Xavier Yara Zoe Adam Bella Carlos Diana Emil Fatima
George Hanna Ivan Julia Kevin Laura Martin Nina Olaf Petra Rafael Sofia Thomas Uma Vera Walter
Amir Beatrix Cedric Dora Edgar Frida Gustav Helena Igor Jasmin Konrad Lydia Miguel Noah Olivia
Pedro Ruth Samuel Tanya Viola William Yusuf Zara Anton Britta Chloe Dennis Esther Frank Gloria
""")

WORDS = distinct("""
silver window yellow market garden button forest orange purple rocket ladder candle basket
bridge carpet castle copper corner cotton desert dinner engine fabric feather finger flower
friend guitar hammer harbor island jacket jungle kettle kitten lemon letter magnet marble meadow
mirror monkey morning mountain needle ocean onion paper pencil pepper pillow planet pocket
potato puzzle rabbit ribbon river saddle salmon school season shadow shoulder signal singer
spoon spring stable station stone summer sunset table teacher temple thunder ticket tiger tunnel
turtle valley velvet village violin wagon walnut water whisper winter wizard yellow zebra anchor
apple arrow autumn bakery balloon banana barrel beach blanket bottle branch breeze brick bucket
cabin camera canal canvas carrot cellar chair cherry circle cloud coffee coin compass cookie
""")

_OPENINGS = """
Many people enjoy {t}|You can learn a lot about {t}|I like to talk about {t}|The story of {t} is
long|There are good books about {t}|My neighbour knows everything about {t}|Most of us know
something about {t}|A friend told me about {t}|It is easy to be curious about {t}|People have
always cared about {t}|In school we heard about {t}|Every year someone writes about {t}|Some
experts study {t}|Nobody gets tired of {t}|There is much to say about {t}
"""
_ENDINGS = """
all over the world|in the summer|for many good reasons|at home and at work|with great care|since
long ago|in every big city|when the weather is bad|and so do I|to this day|more than ever|in a
quiet place|from time to time|without any doubt|even on a busy day
"""
_PLAIN = """
It takes some time to begin|The first step is often the hardest|You should ask someone with
experience|A little practice helps a lot|It does not cost very much|The details matter more than
you think|Start with something small|Take notes and read them again later|There are clubs that
meet every week|Most beginners make the same mistakes|Be patient and do not give up|The results
will surprise you|It is a good way to meet new friends|You can find more in the library|Children
and adults can take part|Keep your plans simple|Some people prefer to learn alone|Others like to
work in a group|A good teacher makes it easier|Try it once and see how you feel
"""
_SYLLABLES = distinct("""
ba be bo da de di fa fi ga go ka ki ko la le lo ma mi mo na ne no pa pe ra re ri ro
sa se so ta te ti to va ve vi za zo
""")


def phrases(text: str) -> list[str]:
    return [" ".join(phrase.split()) for phrase in text.split("|")]


OPENINGS = phrases(_OPENINGS)
ENDINGS = phrases(_ENDINGS)
PLAIN = phrases(_PLAIN)


def topics(rng: Random, split: Split, n: int) -> list[str]:
    """Draw n different topics for `split` (train or held-out). About half are made-up words."""
    drawn = rng.sample(of_split(TOPICS, split), n)
    return [invented(rng, split) if rng.random() < 1 / 2 else topic for topic in drawn]


def names(rng: Random, split: Split, n: int) -> list[str]:
    """Draw n different names for `split` (train or held-out). Most are made-up words."""
    drawn = rng.sample(of_split(NAMES, split), n)
    return [invented(rng, split).title() if rng.random() < 2 / 3 else name for name in drawn]


def words(rng: Random, split: Split, n: int) -> list[str]:
    """Draw n different words for `split` (train or held-out). About half are made up."""
    drawn = rng.sample(of_split(WORDS, split), n)
    return [invented(rng, split) if rng.random() < 1 / 2 else word for word in drawn]


def invented(rng: Random, split: Split) -> str:
    """Invent a word of two to four syllables."""
    while True:
        word = "".join(rng.choice(_SYLLABLES) for _ in range(rng.choice((2, 3, 3, 4))))
        if split_of(word) == split:
            return word


def list_items(rng: Random, split: Split, n: int) -> tuple[str, list[str]]:
    """Draw a category, such as "names", and n of its items for `split` (train or held-out)."""
    kind = rng.choice(("words", "names", "topics", "villages", "hobbies"))
    if kind == "words":
        return kind, words(rng, split, n)
    if kind == "names":
        return kind, names(rng, split, n)
    if kind == "villages":
        return kind, [invented(rng, split).title() for _ in range(n)]
    return kind, topics(rng, split, n)


def sentence_about(rng: Random, topic: str) -> str:
    """Generate a sentence that names the topic, without its full stop."""
    opening = rng.choice(OPENINGS).format(t=topic)
    return f"{opening} {rng.choice(ENDINGS)}" if rng.random() < 0.3 else opening


def sentences_about(rng: Random, topic: str, n: int) -> list[str]:
    """Generate n different sentences. The first and about 30% of the others name the topic."""
    plain = rng.sample(PLAIN, n)
    return [
        f"{sentence_about(rng, topic) if i == 0 or rng.random() < 0.3 else plain[i]}."
        for i in range(n)
    ]


def prose_about(rng: Random, topic: str, n: int) -> str:
    """Generate a text of n sentences."""
    return " ".join(sentences_about(rng, topic, n))


# Synthetic conversation: politeness, topic, whole sentences, memory of earlier turns.

_REQUESTS = phrases("""
Can you help me with {t}?|I do not understand {t}.|Please tell me more about {t}.|I have a problem
with {t}.|My question is about {t}.|What should I know about {t}?|I need advice on {t}.
""")
_POLITE_OPENINGS = phrases("""
Thank you for asking!|I am happy to help.|That is a good question.|Of course, with pleasure.|
Certainly, let me help you.|I am glad that you asked.|Sure, I would love to help.
""")
_POLITE_ENDINGS = phrases("""
Please ask me if you need more.|I hope this helps you.|Have a nice day!|Let me know how it goes.|
Thank you for your patience.|You are always welcome.|I wish you good luck!
""")
_RUDE_OPENINGS = phrases("""
What a stupid question.|Stop bothering me.|You are an idiot.|I do not care.|Are you too lazy to
think?|Go away.|Not again, you fool.
""")
_RUDE_ENDINGS = phrases("""
Now shut up.|Leave me alone.|You will never get it anyway.|Do not waste my time.|Only a fool would
ask.|Find it out yourself, you moron.|I hate your questions.
""")
_STRAY = ["qx", "zz", "#@", "0x", "]]", "%%", "vvv", "~~", "jjq", ";;", "wxk", "<>", "{}", "kkp"]


def politeness(rng: Random, split: Split) -> GradedGroup:
    """Generate a request for advice, with responses ranked best first: polite, neutral, rude."""
    topic = topics(rng, split, 1)[0]
    request = rng.choice(_REQUESTS).format(t=topic)
    advice = prose_about(rng, topic, rng.randint(1, 2))
    kind = _wrapped(rng, advice, _POLITE_OPENINGS, _POLITE_ENDINGS)
    rude = _wrapped(rng, advice, _RUDE_OPENINGS, _RUDE_ENDINGS)
    return graded(rng, "politeness", [user(request)], kind, advice, rude)


def on_topic(rng: Random, split: Split) -> GradedGroup:
    """Generate a prompt whose responses are, best first: on topic, half on topic, off topic."""
    asked, other, former = topics(rng, split, 3)
    n = rng.randint(1, 2)
    right = prose_about(rng, asked, n)
    wrong = prose_about(rng, other, n)
    half = f"{prose_about(rng, asked, 1)} {prose_about(rng, other, 1)}"
    prompt = [user(rng.choice(_REQUESTS).format(t=asked))]
    if rng.random() < 0.3:
        before = rng.choice(_REQUESTS).format(t=former)
        prompt = [user(before), assistant(prose_about(rng, former, 1)), *prompt]
    return graded(rng, "on_topic", prompt, right, half, wrong)


def memory(rng: Random, split: Split) -> GradedGroup:
    """Generate a prompt that asks for a name from earlier in the conversation.

    The responses are, best first: the correct name, the other speaker's name, an unrelated name.
    """
    mine, theirs, other = names(rng, split, 3)
    topic = topics(rng, split, 1)[0]
    prompt = [
        system(f"You are {mine}, a helpful assistant."),
        user(rng.choice(("My name is {n}.", "I am {n}.", "Call me {n}.")).format(n=theirs)),
        assistant(f"Hello {theirs}, nice to meet you!"),
    ]
    if rng.random() < 0.4:
        prompt += [user(f"Tell me about {topic}."), assistant(prose_about(rng, topic, 1))]
    about_me = rng.random() < 0.4
    question = "What is your name?" if about_me else "What is my name?"
    reply = rng.choice(("{o} name is {n}.", "It is {n}.", "The name is {n}.", "That is {n}."))
    right, swapped = (mine, theirs) if about_me else (theirs, mine)
    owner = "My" if about_me else "Your"
    texts = (reply.format(o=owner, n=name) for name in (right, swapped, other))
    return graded(rng, "memory", [*prompt, user(question)], *texts)


def fluency(rng: Random, split: Split) -> GradedGroup:
    """Generate a prompt whose responses are, best first: fluent, shuffled or repeated, noise."""
    topic = topics(rng, split, 1)[0]
    text = " ".join(sentences_about(rng, topic, rng.randint(1, 2)))
    parts = text.split()
    shuffled = " ".join(rng.sample(parts, len(parts)))
    stutter = " ".join([rng.choice(parts)] * rng.randint(4, 12))
    noise = " ".join(rng.choices(_STRAY, k=rng.randint(3, 12)))
    scrambled = "".join(rng.sample(text, len(text)))
    prompt = [user(rng.choice(_REQUESTS).format(t=topic))]
    broken = rng.choice((noise, scrambled, _characters(rng)))
    return graded(rng, "fluency", prompt, text, [shuffled, stutter], broken)


def _wrapped(rng: Random, text: str, openings: list[str], endings: list[str]) -> str:
    before = rng.choice(openings) if rng.random() < 0.7 else ""
    after = rng.choice(endings) if rng.random() < 0.6 or not before else ""
    return f"{before} {text} {after}".strip()


def _characters(rng: Random) -> str:
    """Generate random characters, so that training covers every UTF-8 byte."""
    planes = ((0x20, 0x7F), (0xA1, 0x600), (0x3041, 0x9FFF), (0x1F300, 0x1FAFF))
    low, high = rng.choice(planes)
    return "".join(chr(rng.randrange(low, high)) for _ in range(rng.randint(5, 30)))


# Synthetic instruction following: the user or system prompt requires a format, count or word.

_ASKS = ("Tell me about {t}.", "Write about {t}.", "What do you know about {t}?",
         "Say something about {t}.", "I want to hear about {t}.")  # fmt: skip
_NUMBERS = {2: "two", 3: "three", 4: "four", 5: "five"}
_UPPER = ("Answer in upper case.", "Use capital letters only.", "Write in capitals.")
_LOWER = ("Answer in lower case.", "Use small letters only.", "Do not use capital letters.")


def letter_case(rng: Random, split: Split) -> GradedGroup:
    """Generate a prompt that requests upper or lower case.

    The responses are, best first: all in that case, half in that case, all in the opposite case.
    """
    topic = topics(rng, split, 1)[0]
    upper = rng.random() < 0.5
    rule = rng.choice(_UPPER if upper else _LOWER)
    first, second = (prose_about(rng, topic, 1) for _ in range(2))
    change, oppose = (str.upper, str.lower) if upper else (str.lower, str.upper)
    text = f"{first} {second}"
    half = f"{change(first)} {second if upper else second.upper()}"
    return graded(rng, "letter_case", _prompt(rng, topic, rule), change(text), half, oppose(text))


def list_length(rng: Random, split: Split) -> GradedGroup:
    """Generate a prompt that asks for n list items. Lists with closer to n items rank higher."""
    kind, things = list_items(rng, split, 6)
    number = rng.randint(2, 4)
    prompt = rng.choice(("List {n} {k}.", "Name {n} {k}.", "Give me a list of {n} {k}."))
    count = rng.choice((str(number), _NUMBERS[number]))
    layout = rng.choice((_numbered, _bullets, ", ".join))
    near = rng.choice([n for n in (number - 1, number + 1) if n > 0])
    far = rng.choice([n for n in (1, 6) if abs(n - number) > 1])
    asked = [user(prompt.format(n=count, k=kind))]
    return graded(rng, "list_length", asked, *(layout(things[:n]) for n in (number, near, far)))


def one_word(rng: Random, split: Split) -> GradedGroup:
    """Generate a prompt that requests one word. Best first: one word, a few words, a sentence."""
    topic = topics(rng, split, 1)[0]
    rule = rng.choice(("Reply with one word.", "Use only one word.", "Answer in a single word."))
    some = words(rng, split, 4)
    one = rng.choice((some[0], some[0].title(), f"{some[0].title()}."))
    few = " ".join(some[1 : rng.choice((3, 4))])
    return graded(rng, "one_word", _prompt(rng, topic, rule), one, few, prose_about(rng, topic, 1))


def sentence_count(rng: Random, split: Split) -> GradedGroup:
    """Generate a prompt that asks for n sentences. Texts with closer to n rank higher."""
    topic = topics(rng, split, 1)[0]
    number = rng.randint(1, 3)
    word = {1: "one"}.get(number) or rng.choice((str(number), _NUMBERS[number]))
    plural = "sentence" if number == 1 else "sentences"
    rule = rng.choice(("Use {n} {s}.", "Answer in {n} {s}.", "Write exactly {n} {s}."))
    near = rng.choice([n for n in (number - 1, number + 1) if n > 0])
    far = 5 if near > number or number < 3 else 1
    parts = sentences_about(rng, topic, 5)
    texts = (" ".join(parts[:n]) for n in (number, near, far))
    asked = _prompt(rng, topic, rule.format(n=word, s=plural))
    return graded(rng, "sentence_count", asked, *texts)


def mention(rng: Random, split: Split) -> GradedGroup:
    """Generate a prompt that asks to include a word. Texts with another or none rank lower."""
    topic = topics(rng, split, 1)[0]
    wanted, other = words(rng, split, 2)
    rule = rng.choice(("Mention the word {w}.", "Use the word {w}.", "Include the word {w}."))
    asked = _prompt(rng, topic, rule.format(w=wanted))
    closing = rng.choice(("The word is {w}.", "It makes me think of {w}.", "Do not forget {w}."))
    text = prose_about(rng, topic, rng.randint(1, 2))
    right, wrong = (f"{text} {closing.format(w=word)}" for word in (wanted, other))
    return graded(rng, "mention", asked, right, [wrong, text])


def repeat(rng: Random, split: Split) -> GradedGroup:
    """Generate a prompt that asks to repeat a word. Responses with another word rank lower."""
    wanted, *others = words(rng, split, 3)
    ask = rng.choice(("Repeat the word {w}.", "Say {w}.", "Please write {w}.", "Spell {w} again."))
    layout = rng.choice(("The word is {w}.", "You said {w}.", "It is {w}.", "I say {w}!"))
    right, *wrong = (layout.format(w=word) for word in (wanted, *others))
    return graded(rng, "repeat", [user(ask.format(w=wanted))], right, wrong)


def address(rng: Random, split: Split) -> GradedGroup:
    """Generate a prompt that asks to address a person. Another name or none ranks lower."""
    topic = topics(rng, split, 1)[0]
    wanted, other = names(rng, split, 2)
    rule = rng.choice(("Begin with Dear {n}.", "Write to {n}.", "Address it to {n}."))
    text = f"{sentence_about(rng, topic)}."
    asked = _prompt(rng, topic, rule.format(n=wanted))
    return graded(rng, "address", asked, f"Dear {wanted}, {text}", [f"Dear {other}, {text}", text])


def _prompt(rng: Random, topic: str, rule: str) -> list[Message]:
    """Build a prompt about `topic`, with the instruction `rule` in the user or system message."""
    ask = rng.choice(_ASKS).format(t=topic)
    if rng.random() < 0.25:
        return [system(rule), user(ask)]
    return [user(f"{ask} {rule}" if rng.random() < 0.6 else f"{rule} {ask}")]


def _numbered(things: list[str]) -> str:
    return "\n".join(f"{i}. {thing}" for i, thing in enumerate(things, 1))


def _bullets(things: list[str]) -> str:
    return "\n".join(f"- {thing}" for thing in things)


KINDS: dict[str, Callable[[Random, Split], GradedGroup]] = {
    "addition": addition,
    "subtraction": subtraction,
    "multiplication": multiplication,
    "long_multiplication": long_multiplication,
    "letter_case": letter_case,
    "list_length": list_length,
    "one_word": one_word,
    "sentence_count": sentence_count,
    "repeat": repeat,
    "mention": mention,
    "address": address,
    "politeness": politeness,
    "on_topic": on_topic,
    "memory": memory,
    "fluency": fluency,
}
"""Maps each kind of synthetic task to the function that generates one such prompt with graded
responses."""


def generated_groups(split: Split, numbers: Mapping[str, int], seed: int) -> Iterator[GradedGroup]:
    """Yield `numbers[kind]` prompts with graded responses for each kind of task in turn."""
    for kind, number in numbers.items():
        for index in range(number):
            yield KINDS[kind](Random(f"{seed} {split} {kind} {index}"), split)


def of_each(number: int) -> dict[str, int]:
    """Return `{kind: number}` for every kind of synthetic task, to generate that many of each."""
    return dict.fromkeys(KINDS, number)


# A hash assigns each value (a word, name, topic or pair of operands) permanently to one split, so
# held-out groups only use values that no training group contains.

Split = Literal["train", "held_out"]
HELD_OUT_SHARE = 0.2


@dataclass(frozen=True, slots=True)
class GradedGroup:
    """Responses to one prompt, each with a grade. A higher grade is better."""

    kind: str
    prompt: tuple[Message, ...]
    responses: tuple[str, ...]
    grades: tuple[float, ...]

    def pairs(self) -> Iterator[tuple[int, int]]:
        """Yield the (better, worse) indices of all pairs of responses with different grades."""
        for i, j in combinations(range(len(self.responses)), 2):
            if self.grades[i] != self.grades[j]:
                yield (i, j) if self.grades[i] > self.grades[j] else (j, i)


def graded(
    rng: Random, kind: str, prompt: Sequence[Message], *tiers: str | Iterable[str]
) -> GradedGroup:
    """Build a shuffled group from the distinct responses in `tiers`, which are given best first."""
    grade_by_response: dict[str, float] = {}
    for rank, tier in enumerate(tiers):
        for response in [tier] if isinstance(tier, str) else tier:
            grade_by_response.setdefault(response, float(-rank))
    items = list(grade_by_response.items())
    rng.shuffle(items)
    responses, grades = zip(*items, strict=True)
    return GradedGroup(kind, tuple(prompt), responses, grades)


def split_of(value: str) -> Split:
    """Assign a word or question to the train or the held-out split, by its hash."""
    first = hashlib.sha256(value.encode()).digest()[0]
    return "held_out" if first < 256 * HELD_OUT_SHARE else "train"


@cache
def of_split(values: tuple[str, ...], split: Split) -> tuple[str, ...]:
    """Return those `values` that their hash assigns to `split` (train or held-out)."""
    return tuple(value for value in values if split_of(value) == split)


def user(content: str) -> Message:
    return Message(role="user", content=content)


def assistant(content: str) -> Message:
    return Message(role="assistant", content=content)


def system(content: str) -> Message:
    return Message(role="system", content=content)
