"""A classifier whose last twelve steps teach two new classes, which only an up-to-date saved model knows."""

import torch
from torch import nn

CLASSES = 50
NEW_CLASSES = 2
FIRST_PHASE_STEPS = 60
STEPS = FIRST_PHASE_STEPS + 12
LR = 5e-3
TOPICS = torch.randn(CLASSES, 64, generator=torch.Generator().manual_seed(0))


class Classifier(nn.Sequential):
    def __init__(self):
        with torch.random.fork_rng():
            torch.manual_seed(0)
            super().__init__(nn.Linear(64, 48), nn.ReLU(), nn.Linear(48, 256), nn.ReLU(), nn.Linear(256, CLASSES))


def draw(size, first, stop, seed):
    source = torch.Generator().manual_seed(seed)
    labels = torch.randint(first, stop, (size,), generator=source)
    return TOPICS[labels] + 0.7 * torch.randn(size, 64, generator=source), labels


def make_batch(step, rank, *, has_last_phase=True):
    is_new = has_last_phase and step >= FIRST_PHASE_STEPS
    first, stop = (CLASSES - 3 * NEW_CLASSES, CLASSES) if is_new else (0, CLASSES - NEW_CLASSES)
    return draw(32, first, stop, seed=1 + 2 * step + rank)


def compute_loss(model, batch):
    rows, labels = batch
    return nn.functional.cross_entropy(model(rows), labels)


@torch.no_grad()
def measure_new_classes(model):
    """Return the accuracy on the classes of the last phase."""
    rows, labels = draw(1000, CLASSES - NEW_CLASSES, CLASSES, seed=0)
    return (model(rows).argmax(1) == labels).float().mean().item()


def load(weights):
    model = Classifier()
    model.load_state_dict(weights)
    return model
