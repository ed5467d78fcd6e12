// pages.py puts this at the start of the theme's search worker, and tests/browser/search.py tests the result.
//
// The theme searches for every word as a prefix, which bypasses stemming and stop words: "cancel a job" would find
// "Architecture" and "joblib". This searches for whole words, and ranks a section by how many of them it has.
"use strict";
(() => {
  /** Offsets the theme's preference for the introduction of a page over its sections. */
  const INTRODUCTION_WEIGHT = 0.5;
  /** Words that say nothing about the topic of a question, in addition to Lunr's stop words. */
  const FILLERS = new Set(["use", "using"]);
  /** Lunr's query operators. They are ignored, because `--memory` would otherwise be a syntax error. */
  const OPERATORS = /["*+:^~-]/g;

  /** Returns the sections that have a form of the word, or else a word that starts with it. */
  function sectionsWith(index, word) {
    const whole = index.query((query) => query.term(word));
    return whole.length > 0 ? whole : index.query((query) => query.term(`${word}*`, { usePipeline: false }));
  }

  /** Replaces `lunr.Index.search`. */
  function search(text) {
    const typed = text.toLowerCase().match(/[^\s*]+/g) ?? [];
    const words = new Set(typed.filter((word) => lunr.stopWordFilter(word) && !FILLERS.has(word)));
    const results = new Map();
    for (const word of words) {
      for (const { ref, score, matchData } of sectionsWith(this, word)) {
        const result = results.get(ref) ?? { ref, score: 0, wordCount: 0, matchData: new lunr.MatchData() };
        result.score += score;
        result.wordCount += 1;
        result.matchData.combine(matchData);
        // The theme reports a word as missing unless it is listed as it was typed.
        result.matchData.metadata[word] ??= {};
        results.set(ref, result);
      }
    }
    for (const result of results.values()) {
      const isIntroduction = !result.ref.includes("#");
      result.score *= result.wordCount * (isIntroduction ? INTRODUCTION_WEIGHT : 1);
    }
    return [...results.values()];
  }

  // Runs before the theme's own listener.
  addEventListener("message", ({ data: message }) => {
    lunr.Index.prototype.search = search;
    const isQuery = typeof message.data === "string";
    if (isQuery) message.data = message.data.replace(OPERATORS, " ");
  });
})();
