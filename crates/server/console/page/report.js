// The answer of a call that a view repeats.

import { messageOf } from "./calls.js";
import { redraw } from "./dom.js";
import { since, time } from "./format.js";
import { caveat, empty, note } from "./parts.js";

/** A failed call is repeated at least this often. */
const RETRY_MS = 5000;

/** @template T */
export class Report {
  /** @type {T | undefined} */
  data;
  answeredAt = 0;
  #problem = "";
  #askedAt = 0;
  #pauseMs = 0;
  #isBusy = false;
  /** Rises when an answer that is under way becomes useless. */
  #question = 0;
  #everyMs;
  #load;

  /**
   * @param {number} everyMs
   * @param {() => Promise<T>} load
   */
  constructor(everyMs, load) {
    this.#everyMs = everyMs;
    this.#load = load;
  }

  async refresh() {
    if (this.#isBusy || since(this.#askedAt) < this.#pauseMs) return;
    const [question, began] = [this.#question, Date.now()];
    this.#isBusy = true;
    let data, problem;
    try {
      data = await this.#load();
    } catch (error) {
      problem = messageOf(error);
    }
    this.#isBusy = false;
    if (question !== this.#question) return void this.refresh();
    this.#askedAt = began;
    // The margin keeps the call from missing the tick at which it is due.
    this.#pauseMs = (problem ? Math.min(this.#everyMs, RETRY_MS) : this.#everyMs) - 500;
    this.#problem = problem ?? "";
    if (!problem) Object.assign(this, { data, answeredAt: Date.now() });
    redraw();
  }

  /** Lets the next `refresh` ask again. Unlike `reload`, this keeps an answer that is under way. */
  expire() {
    this.#pauseMs = 0;
  }

  /** Asks again now. */
  reload() {
    this.#question += 1;
    this.#pauseMs = 0;
    void this.refresh();
  }

  /** Forgets the answer, because the question has changed. */
  restart() {
    this.data = undefined;
    this.#problem = "";
    this.reload();
    redraw();
  }

  /** @param {(data: T) => Child} draw */
  render(draw) {
    if (this.data === undefined) return this.#problem ? note("warn", this.#problem) : empty("Loading…");
    // After a while in another view, the answer is old until the next one arrives.
    const isOld = this.#problem || since(this.answeredAt) > this.#everyMs + RETRY_MS;
    const why = this.#problem && `: ${this.#problem}`;
    return [draw(this.data), isOld && caveat(`This is from ${time(this.answeredAt)}${why}`)];
  }
}
