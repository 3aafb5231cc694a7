// Makes the sidebar's sections collapsible. The theme can only collapse pages that have subpages.

const OPEN_SECTIONS = ["Start", "Guides"];

document.addEventListener("DOMContentLoaded", () => {
  for (const caption of document.querySelectorAll(".sidebar-tree > .caption")) {
    const pages = caption.nextElementSibling;
    const section = document.createElement("details");
    const summary = document.createElement("summary");
    section.open = OPEN_SECTIONS.includes(caption.textContent) || pages.matches(".current");
    summary.className = caption.className;
    summary.append(...caption.childNodes);
    caption.replaceWith(section);
    section.append(summary, pages);
  }
});
