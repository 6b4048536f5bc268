"use strict";
// Polls `trainingkit watch` and swaps in the new report, keeping open sections, zoom and the scroll position.
(function () {
  const POLL_MS = 2000;
  let shown = "";

  function show(html) {
    const next = new DOMParser().parseFromString(html, "text/html");
    const top = window.scrollY;
    const title = (details) => details.querySelector("summary").textContent.replace(/ \(\d+\)$/, "");
    const open = new Map([...document.querySelectorAll("details")].map((each) => [title(each), each.open]));
    for (const each of next.querySelectorAll("details")) each.open = open.get(title(each)) ?? each.open;
    for (const each of next.querySelectorAll("noscript")) each.remove();
    const plots = [...document.querySelectorAll(".plot")];
    for (const part of ["header", "main"]) document.querySelector(part).replaceWith(next.querySelector(part));
    for (const plot of plots) {
      const place = document.getElementById(plot.id);
      if (place) place.replaceWith(plot);
      else Plotly.purge(plot);
    }
    document.getElementById("figures").textContent = next.getElementById("figures").textContent;
    document.dispatchEvent(new Event("figures-changed"));
    window.scrollTo(0, top);
  }

  async function fetchReport() {
    const response = await fetch("./");
    // A server that was started again has another token.
    if (!response.ok) throw new Error(response.statusText);
    return response.text();
  }

  async function poll() {
    let status = "live";
    try {
      const html = document.hidden ? shown : await fetchReport();
      if (html !== shown) show(html);
      shown = html;
    } catch {
      status = "not updating: trainingkit watch does not respond";
    }
    document.getElementById("connection").textContent = status;
    setTimeout(poll, POLL_MS);
  }

  setTimeout(poll, POLL_MS);
})();
