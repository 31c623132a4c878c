"use strict";
// Updates nodes in place instead of replacing the page. This preserves the selection, the focus and expanded sections,
// and a screen reader announces the state only when it changes.
function renew(old, fresh) {
  if (old.nodeName !== fresh.nodeName) {
    old.replaceWith(fresh.cloneNode(true));
    return;
  }
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== fresh.data) old.data = fresh.data;
    return;
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  const before = [...old.childNodes], after = [...fresh.childNodes];
  after.forEach((child, index) => index < before.length ? renew(before[index], child) : old.append(child.cloneNode(true)));
  before.slice(after.length).forEach((child) => child.remove());
}

function say(text) {
  const silence = document.getElementById("silence");
  if (silence.textContent !== text) silence.textContent = text;
  document.body.classList.toggle("silent", text !== "");
}

let heard = new Date();

async function look() {
  try {
    const answer = await fetch(new URL("status", location.origin + location.pathname), {
      headers: { Accept: "text/html" }, cache: "no-store", signal: AbortSignal.timeout(5000),
    });
    if (!answer.ok) throw new Error(answer.statusText);
    const main = new DOMParser().parseFromString(await answer.text(), "text/html").querySelector("main");
    renew(document.querySelector("main"), main);
    document.title = main.dataset.title;
    heard = new Date();
    say("");
  } catch {
    document.title = "no response · walpost";
    say(`The relay has not responded since ${heard.toLocaleTimeString()}. This page shows its last status.`);
  }
}

setInterval(() => document.hidden || look(), 2000);
document.addEventListener("visibilitychange", () => document.hidden || look());
