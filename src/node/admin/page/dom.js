// Builds and updates elements. All data is inserted as text, and is never parsed as markup.

const SVG = "http://www.w3.org/2000/svg";

export const find = (id) => document.getElementById(id);

export function make(tag, classes, ...children) {
  const element = document.createElement(tag);
  if (classes) element.className = classes;
  element.append(...children);
  return element;
}

export function draw(tag, attributes, ...children) {
  const element = document.createElementNS(SVG, tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

// Gives an item of a list an identity, by which `update` recognizes it when other items come and go.
export function keyed(key, element) {
  element.dataset.key = key;
  return element;
}

// Gives an element these children. Whatever has not changed stays in place, so that it keeps the selection and the focus, and
// so that a screen reader does not repeat it.
export function update(id, ...children) {
  patchChildren(find(id), make("div", "", ...children));
}

// Like `update`, for an element that is hidden while it has no text.
export function updateNote(id, text) {
  find(id).hidden = !text;
  update(id, text);
}

function patchChildren(parent, model) {
  const identity = (node) => `${node.nodeName} ${node.dataset?.key}`;
  const unused = new Map();
  for (const node of parent.childNodes) {
    if (!unused.has(identity(node))) unused.set(identity(node), []);
    unused.get(identity(node)).push(node);
  }
  const children = [...model.childNodes].map((wanted) => {
    const node = unused.get(identity(wanted))?.shift();
    if (!node) return wanted;
    if (node instanceof Text) patchText(node, wanted.data);
    else patchElement(node, wanted);
    return node;
  });
  for (const node of [...unused.values()].flat()) node.remove();

  let next = parent.firstChild;
  for (const child of children) {
    if (child === next) next = next.nextSibling;
    else parent.insertBefore(child, next);
  }
}

function patchElement(element, model) {
  for (const name of element.getAttributeNames()) {
    if (!model.hasAttribute(name)) element.removeAttribute(name);
  }
  for (const { name, value } of model.attributes) {
    if (element.getAttribute(name) !== value) element.setAttribute(name, value);
  }
  patchChildren(element, model);
}

// Replaces only the part that differs, such as a duration within a sentence.
function patchText(node, text) {
  const old = node.data;
  if (old === text) return;
  const shorter = Math.min(old.length, text.length);
  let start = 0;
  while (start < shorter && old[start] === text[start]) start++;
  let end = 0;
  while (start + end < shorter && old.at(-1 - end) === text.at(-1 - end)) end++;
  node.replaceData(start, old.length - start - end, text.slice(start, text.length - end));
}
