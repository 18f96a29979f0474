/** Tracks whether a request for an entry can still reach the server, and grant the lock again. */

/** The requests that were sent with the owner of one entry. */
export class EntryRequests {
  /** Called when the requests become settled. */
  onSettled: (() => void) | undefined;
  #pending = 0;
  #mayBeDelayed = false;

  /** Whether every request has had its reply, and no copy of one can still be on its way. */
  get areSettled(): boolean {
    return this.#pending === 0 && !this.#mayBeDelayed;
  }

  /** Counts a request that is being sent. */
  begin(): void {
    this.#pending++;
  }

  /** Stops counting a request. `mayBeDelayed` means that it got no reply, or was sent twice. */
  end(mayBeDelayed: boolean): void {
    this.#pending--;
    this.#mayBeDelayed ||= mayBeDelayed;
    if (this.areSettled) this.onSettled?.();
  }
}
