"""Assemble chats from tables with one message per row, and split message trees into their branches.

A tree nests its messages under `replies`, or lists them with the id of their parent. Each path from the root to a leaf
is one chat. An answer that several paths share is in the loss of the first only.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import islice
from typing import Any

from trainingkit.data.conversations import as_list, decode_cell
from trainingkit.data.fields import is_blank, snake_case
from trainingkit.data.rows.row import Row, RowError, text_size
from trainingkit.data.vendor_messages import find_key, role_of

GROUPED = "(rows)"
"""The column in which `group_messages` puts the rows of one chat."""
MAX_BRANCH_CHARS = 1 << 25
"""The most text in all branches of one tree. Branches repeat their ancestors, so this can grow quadratically."""
REPLY_KEYS = ("replies", "children")
_PARENT_KEYS = ("parent_id", "parent_message_id", "parent", "parent_uuid", "reply_to", "in_reply_to")
_CHAT_NAMES = ("message_tree", "conversation", "conv", "chat", "dialog", "dialogue", "thread", "session")
_CHAT_KEYS = (*(f"{name}_id" for name in _CHAT_NAMES), *_CHAT_NAMES)
_ORDER_KEYS = ("turn", "turn_id", "turn_index", "turn_number", "message_index", "position", "order")
_HEAD_ROWS = 200


def replies_key(message: Any) -> str | None:
    """Return the key under which a message nests its replies, if it has any."""
    key = find_key(message, REPLY_KEYS) if isinstance(message, dict) else None
    return key if key and any(isinstance(each, dict) for each in as_list(message[key])) else None


def has_message_rows(rows: Sequence[Row]) -> bool:
    """Return whether the rows are messages of chats, as opposed to texts that are labeled with their author."""
    roles = Counter(role_of(row.values) for row in rows)
    if not roles["user"] or 2 * roles[None] >= len(rows):
        return False
    if any(replies_key(row.values) or find_key(row.values, _PARENT_KEYS) for row in rows):
        return True
    return bool(roles["assistant"] and find_key(rows[0].values, ("role", "from", "speaker", *_CHAT_KEYS)))


def group_messages(
    read: Callable[[Callable[[str], None]], Iterable[Row]], warn: Callable[[str], None]
) -> Iterator[Row]:
    """Yield a file's rows, combining those that are messages of the same chat.

    A first pass reads only the ids, so that a chat stays in memory only until its last message has been read.

    Args:
        read: Returns the rows from the start of the file, given a function that receives warnings.
    """
    head = list(islice(read(lambda _: None), _HEAD_ROWS))
    if not has_message_rows(head) or any(replies_key(row.values) for row in head):
        yield from read(warn)
        return

    def filled(rows: Iterable[Row]) -> Iterator[Row]:
        return (row for row in rows if not all(map(is_blank, row.values.values())))

    head = list(filled(head))
    chats, shared = _chat_of_each_row(head, filled(read(lambda _: None))), []
    if chats is None:
        roles = [role_of(row.values) for row in filled(read(lambda _: None))]
        opening = "system" if "system" in roles[1:] else "user"
        shared = [head[0].values] if opening == "user" and roles[0] == "system" else []
        chats = [0]
        for index in range(1, len(roles)):
            chats.append(index if roles[index] == opening and roles[index - 1] == "assistant" else chats[-1])
        warn(
            f"{head[0].path.name} has one message per row, and a new chat is assumed to start at each {opening} "
            "message. To group them differently, add a column 'conversation_id'."
        )
    sizes, pending = Counter(chats), {}
    for chat, row in zip(chats, filled(read(warn)), strict=True):
        pending.setdefault(chat, []).append(row)
        if len(pending[chat]) == sizes[chat]:
            rows = pending.pop(chat)
            messages = [each.values for each in rows]
            order = find_key(messages[0], _ORDER_KEYS)
            if order and all(_id(each.get(order)).isdecimal() for each in messages):
                messages.sort(key=lambda each, order=order: float(each[order]))
            yield replace(rows[0], values={GROUPED: [*(shared if chat else []), *messages]})


def _id(value: Any) -> str:
    """Normalize an id. pandas writes the integers of a column that has blanks as floats."""
    return "" if is_blank(value) else str(value).strip().removesuffix(".0")


def _parent_id(message: dict[str, Any]) -> str:
    return _id(message.get(find_key(message, _PARENT_KEYS) or ""))


def _ids(message: dict[str, Any]) -> dict[str, str]:
    """Return the values by which another message may refer to this one."""
    names = ((key, snake_case(str(key))) for key in message)
    return {
        key: _id(message[key])
        for key, name in names
        if name.endswith("id") and name not in _PARENT_KEYS + _CHAT_KEYS and not is_blank(message[key])
    }


def _find_parents(messages: Iterable[dict[str, Any]]) -> list[int | None]:
    """Return the index of each message's parent, using the id column that matches the most parent ids."""
    parents: list[str] = []
    columns: dict[str, dict[str, int]] = {}
    for index, message in enumerate(messages):
        parents.append(_parent_id(message))
        for key, value in _ids(message).items():
            columns.setdefault(key, {})[value] = index
    wanted = set(parents)
    indices = max(columns.values(), key=lambda ids: (sum(each in wanted for each in ids), len(ids)), default={})
    return [indices.get(parent) for parent in parents]


def _chat_of_each_row(head: Sequence[Row], rows: Iterable[Row]) -> list[Hashable] | None:
    """Return a key for each row that identifies its chat, or None if the rows cannot be grouped into chats."""
    key, first = find_key(head[0].values, _CHAT_KEYS), head[0].values
    if key is None and any(find_key(row.values, _PARENT_KEYS) for row in head):
        roots = [n if each is None else each for n, each in enumerate(_find_parents(row.values for row in rows))]
        lowest = list(range(len(roots)))  # The lowest index among a row's ancestors also identifies a cycle.
        for _ in range(len(roots).bit_length()):  # Each round doubles the distance to the ancestor in `roots`.
            lowest = [min(own, lowest[each]) for own, each in zip(lowest, roots, strict=True)]
            roots = [roots[each] for each in roots]
        return [lowest[each] for each in roots]
    if key is None and len(head) > 1:  # An id that the first messages share names the chat.
        key = next((name for name, value in _ids(first).items() if value == _id(head[1].values.get(name))), None)
    if key is None:  # A line of JSONL may be a bare list of messages.
        return [row.line for row in rows] if 1 < len({row.line for row in head}) < len(head) else None
    chats: list[Hashable] = []
    for row in rows:  # A spreadsheet's merged cell has its value in the first row only.
        chats.append(_id(row.values.get(key)) or (chats[-1] if chats else ""))
    return chats


def split_branches(turns: list[Any], convert: Callable[[Any], list[Any]], notes: list[str]) -> list[list[Any]]:
    """Return the chats in a list of messages, which is a single chat unless the messages form a tree.

    Args:
        convert: Converts one message, without its replies, to OpenAI's layout.

    Raises:
        ValueError: If the parents form a cycle, or the branches exceed `MAX_BRANCH_CHARS`.
    """
    nodes, parents = _as_tree(turns)
    if not parents:
        return [[message for turn in turns for message in convert(turn)]]
    children: dict[int | None, list[int]] = {}
    for index, parent in enumerate(parents):
        children.setdefault(parent, []).append(index)
    if None not in children:
        raise ValueError("the parent ids of the messages form a cycle")
    branches: list[list[Any]] = []
    path: list[Any] = []
    pending = [(index, 0, 0) for index in reversed(children[None])]
    total = taught = visited = 0
    while pending:
        index, depth, size = pending.pop()
        del path[depth:]
        taught, visited = min(taught, depth), visited + 1
        if _is_withdrawn(nodes[index]):
            notes.append("Messages that are marked `deleted` or failed their review are skipped, with their replies.")
            children.pop(index, None)
        elif parents[index] is None and role_of(nodes[index]) == "assistant" and _parent_id(nodes[index]):
            notes.append("Answers whose parent message is not in the file are skipped, with their replies.")
            children.pop(index, None)
        else:
            path += convert(nodes[index])
            size += text_size(path[depth:])
        pending += [(child, len(path), size) for child in reversed(children.get(index, ()))]
        if index in children:
            continue
        if (total := total + size) > MAX_BRANCH_CHARS:
            cause = f"the branches of the message tree have more than {MAX_BRANCH_CHARS:,} characters"
            raise RowError(cause, "Split the tree, or remove some of its branches.")
        if any(role_of(each) != "user" for each in path[taught:]):
            branches.append([*map(_as_context, path[:taught]), *path[taught:]])
            taught = len(path)
    if visited < len(nodes) and not notes:
        raise ValueError("the parent ids of the messages form a cycle")
    return branches or [[]]


def _as_context(message: Any) -> Any:
    """Exclude a message from the loss."""
    return message | {"weight": 0} if isinstance(message, dict) else message


def _as_tree(turns: list[Any]) -> tuple[list[Any], list[int | None]]:
    """Return all messages and the index of each one's parent. There are no indices for a plain list of messages."""
    if not turns or not all(isinstance(turn, dict) for turn in turns):
        return turns, []
    nodes, parents = list(turns), [None, *range(len(turns) - 1)]
    is_linked = bool(_parent_id(turns[-1]) or _parent_id(turns[0]))
    if is_linked:
        found = _find_parents(turns)
        # If only some messages name a parent, they quote it within an ordinary chat.
        is_linked = all(_parent_id(turn) or role_of(turn) != "assistant" for turn in turns[1:])
        is_linked &= len(turns) == 1 or any(each is not None for each in found)
        parents = found if is_linked else parents
    for index, node in enumerate(nodes):  # The loop also visits the replies that it appends.
        if isinstance(node, dict) and len(node) > 2 and (key := replies_key(node)):
            replies = list(map(decode_cell, as_list(node[key])))
            nodes[index] = {name: value for name, value in node.items() if name != key}
            nodes += replies
            parents += [index] * len(replies)
    return nodes, parents if is_linked or len(nodes) > len(turns) else []


def _is_withdrawn(message: Any) -> bool:
    marks = message if isinstance(message, dict) else {}
    return str(marks.get("deleted")).lower() == "true" or str(marks.get("review_result")).lower() == "false"
