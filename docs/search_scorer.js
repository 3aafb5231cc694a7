// Ranks the search results. Sphinx scores a page by its best word only, so many pages tie.

var Scorer = {
  // Sphinx needs all of these weights from a custom scorer. They have their default values.
  objNameMatch: 11,
  objPartialMatch: 6,
  objPrio: { 0: 15, 1: 5, 2: -5 },
  objPrioDefault: 0,
  title: 15,
  partialTitle: 7,
  term: 5,
  partialTerm: 2,

  score([page, title, anchor, description, score, file, kind]) {
    // A heading with the whole query outranks a page whose headings have one of its words.
    const headingBonus = kind === "title" ? 12 : 0;
    const guideBonus = /^docs\/(start|guides)\//.test(page) ? 3 : 0;
    return score + headingBonus + guideBonus;
  },
};
