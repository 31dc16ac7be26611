"""The functions through which an attached script asks about its run."""

from __future__ import annotations

from loscar._attach.attach import attached_blocks


def should_compute(batch: object = None) -> bool:
    """Return whether this machine should compute the training loop's next micro-batch.

    In a run that splits a script's work (docs/scripts.md), every machine runs the whole loop, and the server
    assigns each micro-batch to one of them. Call this once for each micro-batch, after loading it and before computing
    anything from it. In any other run, and without a run, the result is always True.

    Without this call, LOSCAR skips only the trained model and the loss. Use it if the loop does real work outside of
    them, such as running a frozen encoder or a teacher, or if LOSCAR reports that the machines repeat forward
    passes. The loop then skips its own code, and nothing is replayed.

    Everything under the `if` runs on only one machine, so keep loading, counters and schedulers outside. If the
    optimizer's step is inside too, as it is for a GAN, all micro-batches of a step go to one machine.

    Args:
        batch: The micro-batch's tensors in any container, by which the machines check that they read the same data.
            The default is the batch that a `DataLoader` has just yielded.

    Raises:
        ConfigError: If the machines have different data, or the loop skips the steps of a scheduler.
        LoscarError: For the same reasons as in `Session.step`.

    Example:
        >>> encoder = torch.nn.Identity()  # Or a frozen autoencoder, as in latent diffusion.
        >>> scheduler = torch.optim.lr_scheduler.LinearLR(optimizer)
        >>> with loscar.attach(address):
        ...     for inputs, targets in loader:
        ...         if loscar.should_compute():
        ...             with torch.no_grad():
        ...                 latents = encoder(inputs)
        ...             loss_fn(model(latents), targets).backward()
        ...         optimizer.step()
        ...         scheduler.step()
        ...         optimizer.zero_grad()

        Each commented line of this loop is wrong:

        ```python
        while step < num_steps:
            if loscar.should_compute():
                inputs, targets = next(batches)  # Wrong: all machines would train the same batches.
                loss = loss_fn(model(inputs), targets)
                loss.backward()
                scheduler.step()  # Wrong: each machine would follow a schedule of its own.
                step += 1  # Wrong: each machine would end at another step.
            losses.append(loss.item())  # Wrong: after a skipped batch, this is an earlier batch's loss.
            optimizer.step()
            optimizer.zero_grad()
        ```
    """
    return attached_blocks[-1].stage.should_compute(batch) if attached_blocks else True


def is_catching_up() -> bool:
    """Return whether this script is skipping forward to a run that it has resumed or joined late.

    The model then belongs to a later step than the script's, so the script may omit its evaluations, logs and saves.
    The trainers of Transformers and Lightning need no such call. Without a run, the result is False.

    Example:
        >>> for epoch in range(2):
        ...     loss = train_step()
        ...     if loscar.is_catching_up():
        ...         continue
        ...     torch.save(model.state_dict(), f"epoch-{epoch}.pt")
    """
    for block in attached_blocks:
        block.asks_if_catching_up = True
    return any(block.loop is not None and block.loop.is_behind for block in attached_blocks)
