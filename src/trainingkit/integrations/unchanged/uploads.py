"""Let only one worker upload to the Hugging Face Hub, whichever library the script uses for that."""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any

from trainingkit.compat import trainer as private
from trainingkit.integrations.patching import wrapped

PUSH = "push_to_hub"
CLIENT_METHODS = ("create_repo", "create_branch", "create_tag", "create_commit")
CLIENT_METHODS += ("upload_file", "upload_folder", "upload_large_folder")


class Uploads:
    """Skips uploads unless `may_upload()` is true, until `undo` is closed."""

    def __init__(self, undo: contextlib.ExitStack, may_upload: Callable[[], bool]) -> None:
        self._undo = undo
        self._may_upload = may_upload
        self._guards: set[Callable[..., Any]] = set()

    def guard_client(self, module: Any) -> None:
        """Guard the methods of `huggingface_hub.hf_api`, and their module-level aliases."""
        for name in CLIENT_METHODS:
            if hasattr(module, name):
                self._guard(module.HfApi, name, partial(_skip_request, module, name))
                self._undo.enter_context(private.replaced(module, name, getattr(module.api, name)))

    def guard_trainer(self, module: Any) -> None:
        """Guard the methods with which a Trainer pushes."""
        self._guard(module.Trainer, PUSH, _save_instead)
        self._guard(module.Trainer, "init_hf_repo", _skip)
        self._guard(module.Trainer, private.PUSH_CHECKPOINT, _skip)
        self.guard_classes()

    def guard_classes(self, _module: object = None) -> None:
        """Guard `push_to_hub` of every class that exists by now, such as models, tokenizers and datasets."""
        classes: list[type] = [object]
        seen: set[int] = set()
        for kind in classes:
            new = [each for each in type.__subclasses__(kind) if id(each) not in seen]
            seen.update(map(id, new))
            classes += new
            method = vars(kind).get(PUSH)
            is_unguarded = inspect.isfunction(method) and method not in self._guards
            if is_unguarded and not hasattr(kind, private.PUSH_CHECKPOINT):  # A trainer's push also saves.
                self._guard(kind, PUSH, _skip)

    def _guard(self, owner: type, name: str, otherwise: Callable[..., Any]) -> None:
        def guarded(method: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
            if self._may_upload():
                return method(*arguments, **keywords)
            return otherwise(*arguments, **keywords)

        self._undo.enter_context(wrapped(owner, name, guarded))
        self._guards.add(getattr(owner, name))


def _skip(*_: object, **__: object) -> None:
    pass


def _save_instead(trainer: Any, *_: object, **__: object) -> None:
    with private.replaced(trainer.args, PUSH, False):
        trainer.save_model()


def _skip_request(module: Any, name: str, client: Any, repo_id: str, *_: object, **keywords: Any) -> Any:
    """Return a result of the usual type, because scripts print it or pass it on."""
    repository = repo_id if "/" in repo_id else f"user/{repo_id}"
    result = module.RepoUrl(f"{client.endpoint}/{repository}", endpoint=client.endpoint)
    if name != "create_repo":
        result = module.CommitInfo(commit_url=f"{repository}/commit/", commit_message="", commit_description="", oid="")
    if not keywords.get("run_as_future"):
        return result
    future: Future[Any] = Future()
    future.set_result(result)
    return future
