"use strict";
// Polls `trainingkit watch`, and changes only what differs in the new report. Selected text, open sections, zoom and
// scrolled tables therefore stay as they are.
(function () {
  const POLL_MS = 2000;
  const PATIENCE_MS = 10000;
  const SILENT = "not updating: trainingkit watch does not respond";
  const GONE = "not updating: the run folder was moved or deleted";
  let shown = "";

  // Identifies an element among its siblings. A title may end with a count, which changes.
  function key(element) {
    const title = element.querySelector(":scope > :is(h2, summary), :scope > figcaption > h3");
    const words = title ? title.textContent.replace(/ \(\d+\)$/, "") : "";
    return [element.tagName, element.id, element.classList[0], words].join("|");
  }

  function findMatch(first, wanted) {
    if (wanted.nodeType !== Node.ELEMENT_NODE) return first && first.nodeType === wanted.nodeType ? first : null;
    let node = first;
    while (node && !(node.nodeType === Node.ELEMENT_NODE && key(node) === key(wanted))) node = node.nextSibling;
    return node;
  }

  function remove(node) {
    if (node.nodeType === Node.ELEMENT_NODE) {
      for (const plot of [node, ...node.querySelectorAll(".plot")]) if (plot.matches(".plot")) Plotly.purge(plot);
    }
    node.remove();
  }

  function update(node, wanted) {
    if (node.nodeType !== Node.ELEMENT_NODE) {
      if (node.nodeValue !== wanted.nodeValue) node.nodeValue = wanted.nodeValue;
      return;
    }
    if (node.matches(".plot, noscript, #connection")) return; // Their contents do not come from the server.
    for (const { name, value } of wanted.attributes) {
      if (name !== "open" && node.getAttribute(name) !== value) node.setAttribute(name, value);
    }
    let previous = null;
    const following = () => (previous ? previous.nextSibling : node.firstChild);
    for (const child of [...wanted.childNodes]) {
      const match = findMatch(following(), child);
      if (match) {
        while (following() !== match) remove(following());
        update(match, child);
      } else {
        node.insertBefore(child, following());
      }
      previous = match || child;
    }
    while (following()) remove(following());
  }

  function show(html) {
    const next = new DOMParser().parseFromString(html, "text/html");
    for (const part of ["header", "main", "#figures"]) update(document.querySelector(part), next.querySelector(part));
    document.dispatchEvent(new Event("figures-changed"));
  }

  function showConnection(text) {
    const element = document.getElementById("connection");
    if (element.textContent !== text) element.textContent = text;
  }

  // Returns the words for the connection. A server that was started again has another token, and refuses this page.
  async function refresh() {
    const response = await fetch("./");
    if (!response.ok) return response.status === 410 ? GONE : SILENT;
    const html = await response.text();
    if (html !== shown) show(html);
    shown = html;
    return "live";
  }

  async function poll() {
    if (!document.hidden) {
      // A suspended server accepts the connection, and never answers. A large run is merely slow, so keep waiting.
      const timer = setTimeout(showConnection, PATIENCE_MS, SILENT);
      showConnection(await refresh().catch(() => SILENT));
      clearTimeout(timer);
    }
    setTimeout(poll, POLL_MS);
  }

  setTimeout(poll, POLL_MS);
})();
