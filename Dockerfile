# TrainingKit with CUDA, for rented machines and Kubernetes. Unverified: this image has not been built or run.
#
#   docker build -t trainingkit .
#   docker run --rm -it --gpus all --network host --shm-size 8g --stop-timeout 120 -v "$PWD:/training" trainingkit
#
# PyTorch's wheel brings CUDA and NCCL, so the host needs only NVIDIA's driver and Container Toolkit. For another
# CUDA version, add --build-arg PIP_EXTRA_INDEX_URL=URL with PyTorch's index for it.
FROM python:3.15-slim-bookworm

# Triton and torch.compile need a compiler at run time.
RUN apt-get update \
    && apt-get install -y --no-install-recommends g++ iproute2 tini \
    && rm -rf /var/lib/apt/lists/*

ARG PIP_EXTRA_INDEX_URL
WORKDIR /opt/trainingkit
COPY constraints.txt ./
RUN pip install --no-cache-dir --constraint constraints.txt torch
COPY pyproject.toml README.md LICENSE ./
COPY recipes recipes
COPY src src
RUN pip install --no-cache-dir --constraint constraints.txt '.[bitsandbytes,datasets,images]'

# Runs and downloaded models stay in the mounted folder when the container is removed.
ENV NVIDIA_DRIVER_CAPABILITIES=compute,utility XDG_CACHE_HOME=/training/.cache
WORKDIR /training
EXPOSE 29400
ENTRYPOINT ["tini", "--"]
CMD ["bash"]
