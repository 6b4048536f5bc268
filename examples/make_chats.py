"""Generate chats with the help desk of an imaginary warehouse, as a small fine-tuning dataset.

    python examples/make_chats.py chats.jsonl --count 200

Every answer has the same style, so a few dozen steps visibly change how a model replies.
Each of the 200 chats asks for another item. The chats that a run holds out for validation therefore show whether the
model can place items that it was not trained on.
"""

import argparse
import json
import random
from pathlib import Path

AISLES = {
    "tool": """
        hammers saws drills pliers wrenches chisels clamps nails screwdrivers screws bolts mallets sanders grinders
        crowbars hacksaws jigsaws rivets anvils vises toolboxes sledgehammers ratchets rasps lathes hinges workbenches
        blowtorches sawhorses spanners awls calipers jackhammers ladders sockets planes washers nailers winches
        pulleys
    """,
    "kitchen": """
        pans kettles forks plates bowls cups knives pots mugs ladles spatulas whisks toasters blenders ovens graters
        colanders saucepans skillets teapots woks peelers chopsticks napkins saucers platters mixers microwaves
        corkscrews strainers tongs teaspoons dishes pitchers juicers freezers griddles cleavers teacups casseroles
    """,
    "garden": """
        seeds rakes hoses shovels flowers shrubs planters mowers tulips roses sprinklers wheelbarrows hoes spades
        trellises ferns saplings fertilizers daisies lilies hedges flowerpots greenhouses seedlings orchids daffodils
        sunflowers vines birdbaths scarecrows composters pitchforks bushes trees geraniums peonies gnomes fences
        violets marigolds
    """,
    "office": """
        pens staplers folders envelopes notebooks printers desks pencils erasers markers binders calculators
        paperclips highlighters scanners keyboards monitors laptops clipboards calendars stamps labels notepads
        shredders copiers whiteboards projectors telephones staples planners ledgers rulers computers cartridges
        diaries letterheads thumbtacks laminators headsets invoices
    """,
    "clothing": """
        shirts socks hats jackets coats trousers jeans skirts dresses scarves sweaters boots shoes belts ties vests
        pajamas shorts sandals slippers mittens caps blouses suits hoodies raincoats leggings sneakers cardigans
        stockings gowns robes blazers swimsuits tuxedos parkas tights berets ponchos bonnets
    """,
}
QUESTIONS = (
    "Where can I find {}?",
    "Do you have any {}?",
    "I am looking for {}.",
    "Where do you keep the {}?",
    "I need some {}.",
    "Which aisle has {}?",
    "Can you show me the {}?",
    "Do you sell {}?",
)


def write_chats(path: Path, count: int = 200, seed: int = 0) -> None:
    """Write `count` chats as JSON Lines in the `messages` format. Items repeat only after the first 200."""
    stock = [(item, aisle) for aisle, items in AISLES.items() for item in items.split()]
    generator = random.Random(seed)
    generator.shuffle(stock)
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("w", encoding="utf-8") as file:
        for index in range(count):
            item, aisle = stock[index % len(stock)]
            question = generator.choice(QUESTIONS).format(item)
            answer = f"Ahoy! Our {item} are in the {aisle} aisle. Fair winds!"
            messages = [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]
            file.write(json.dumps({"messages": messages}) + "\n")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("output", type=Path, help="the JSON Lines file to write")
    parser.add_argument("--count", type=int, default=200, help="number of chats (default: 200)")
    parser.add_argument("--seed", type=int, default=0, help="seed for their order and wording (default: 0)")
    arguments = parser.parse_args()
    write_chats(arguments.output, arguments.count, arguments.seed)
