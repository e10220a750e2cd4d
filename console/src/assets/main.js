// Draws the frame and the current view, after each answer and once a second.

import { backupsView } from "./backups.js";
import { trafficPanel } from "./charts.js";
import { drawDialog, isReadOnly } from "./dialog.js";
import { drawWith, h, patchChildren, redraw } from "./dom.js";
import { beginDrawing, consoleTrouble, pollShown, read } from "./feeds.js";
import { duration } from "./format.js";
import { groupsPanel } from "./groups.js";
import { healthPanel, tiles, verdict } from "./health.js";
import { notices } from "./jobs.js";
import { briefEventsPanel, eventsView, holdersView, mountsView } from "./lists.js";
import { briefNodesPanel, nodesView } from "./nodes.js";
import { view } from "./route.js";
import { snapshotsView, volumesView } from "./volumes.js";
import { badge } from "./widgets.js";

const VIEWS = [
  { name: "overview", title: "Overview", draw: overview },
  { name: "nodes", title: "Nodes", draw: nodesView },
  { name: "volumes", title: "Volumes", draw: volumesView },
  { name: "snapshots", title: "Snapshots", draw: snapshotsView },
  { name: "backups", title: "Backups", draw: backupsView },
  { name: "mounts", title: "Mounts", draw: mountsView },
  { name: "holders", title: "Holders", draw: holdersView },
  { name: "events", title: "Events", draw: eventsView },
];
/** The header shows the age of a status that has missed two polls. */
const DELAY_SHOWN_S = 5;
const TROUBLES = {
  silent: "The console process does not answer, so nothing here is current. Start it again: holdfast console",
  refused: "The console was started again and has a new token. Open the address that it printed.",
};
const READ_ONLY = "To make changes, start the console with --allow-changes.";

let drawn = null;

function overview(status) {
  return [
    healthPanel(status),
    tiles(status, read("volumes")),
    h("div.pair", {}, groupsPanel(status), briefNodesPanel(status)),
    trafficPanel(),
    briefEventsPanel(),
  ];
}

function draw() {
  beginDrawing();
  const status = read("status");
  const current = VIEWS.find(({ name }) => name === view()) ?? VIEWS[0];
  const { title, tone } = verdict(status);
  const delay = status.current && status.age >= DELAY_SHOWN_S ? `${duration(status.age)} ago: ` : "";
  const link = (to) => h("a", { href: `#${to.name}`, "aria-current": to === current ? "page" : null }, to.title);
  const masthead = h(
    "div.masthead",
    {},
    h("h1", {}, h("img", { src: "icon.svg", alt: "", width: 26, height: 26 }), "Holdfast"),
    h("nav", {}, VIEWS.map(link)),
    isReadOnly() && h("span.muted", { id: "mode", title: READ_ONLY }, "Read-only"),
    h("a", { id: "state", href: "#overview" }, h("span.muted", {}, delay), badge(tone, title)),
  );
  const lost = consoleTrouble() ? [h("p.lost", { role: "alert" }, TROUBLES[consoleTrouble()])] : [];
  patchChildren(document.getElementById("header"), [masthead, ...lost]);
  patchChildren(document.getElementById("announcer"), [new Text(`Cluster state: ${title}`)]);
  document.title = `${title} · Holdfast`;

  // A hidden tab polls only what its header and its title need.
  if (document.hidden) return;
  patchChildren(document.getElementById("notices"), notices());
  drawDialog();
  const main = document.getElementById("main");
  // Views share no elements, or text typed in one would appear in the next.
  if (drawn !== current) main.replaceChildren();
  drawn = current;
  try {
    patchChildren(main, current.draw(status).filter(Boolean));
  } catch (error) {
    // Do not leave old values on show. The console process may have been upgraded under this page.
    patchChildren(main, [h("p.lost", { role: "alert" }, `This view cannot be drawn (${error}). Reload the page.`)]);
    throw error;
  }
}

addEventListener("keydown", (event) => {
  const filter = document.getElementById("filter");
  if (event.key !== "/" || !filter || event.target.closest("input, dialog")) return;
  event.preventDefault();
  filter.focus();
});
addEventListener("hashchange", redraw);
document.addEventListener("visibilitychange", redraw);
drawWith(draw);
setInterval(redraw, 1000);
setInterval(pollShown, 250);
draw();
